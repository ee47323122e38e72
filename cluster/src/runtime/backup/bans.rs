//! Bans in a backup. A restore adds them to those of the cluster, while clients cannot connect.

use flotte_cluster_backup::Error;
use flotte_cluster_state::meta::Ban;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::backup_record::Record;
use flotte_proto::meta_command::Command;
use flotte_proto::{AddBan, BanRecord, BanReply};

use super::restorer::Reader;
use super::steps::committed;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

const NO_HEADROOM: &str = "the cluster has no room for more bans: remove some of its own with `flotte ctl bans remove`, then try again";

/// The records of the bans that are in force.
pub fn records(node: &Node) -> Vec<Record> {
    let (now_ms, meta) = (node.meta.time().now_ms(), node.meta.read());
    let all = meta.bans().after(None, now_ms);
    all.map(|ban| Record::Ban(ban.to_wire())).collect()
}

/// Checks that the bans of a backup fit beside those of the cluster. Alone, they always fit.
pub(super) async fn check_budget(node: &Node, mut reader: Reader<'_>) -> Result<(), Error> {
    if node.meta.read().bans().is_empty() {
        return Ok(());
    }
    let mut bans = Vec::new();
    while let Some(record) = reader.next().await? {
        if let Record::Ban(record) = record {
            bans.push(Ban::from_wire(record).map_err(Error::Ban)?);
        }
    }
    bans.retain(|ban| is_needed(node, ban));
    let fit = node.meta.read().bans().has_space_for(bans.iter());
    fit.then_some(())
        .ok_or_else(|| Error::Ban(NO_HEADROOM.into()))
}

/// Adds a ban, unless it has ended, or the cluster bans its target for as long.
pub async fn restore(
    node: &Node,
    incarnation: &Incarnation,
    record: BanRecord,
) -> Result<(), Error> {
    let (ban, now_ms) = (
        Ban::from_wire(record.clone()).map_err(Error::Ban)?,
        node.meta.time().now_ms(),
    );
    if !is_needed(node, &ban) {
        return Ok(());
    }
    let mut add = AddBan {
        target: record.target,
        reason: record.reason,
        ..AddBan::default()
    };
    if node.meta.read().feature_level() >= FeatureLevel::DATED_BANS {
        (add.since_ms, add.until_ms) = (record.since_ms, record.until_ms);
    } else if let Some(until_ms) = ban.until_ms {
        add.duration_s = u32::try_from((until_ms - now_ms).div_ceil(1_000)).unwrap_or(u32::MAX);
    }
    let (_, reply) = committed::<BanReply>(
        GroupId::META,
        incarnation.proposers.meta(Command::AddBan(add)),
    )
    .await?;
    reply
        .ban
        .map(drop)
        .ok_or_else(|| Error::Ban(NO_HEADROOM.into()))
}

fn is_needed(node: &Node, ban: &Ban) -> bool {
    let end_ms = |ban: &Ban| ban.until_ms.unwrap_or(u64::MAX);
    let banned_until_ms = node.meta.read().bans().of(&ban.target).map_or(0, end_ms);
    end_ms(ban) > banned_until_ms.max(node.meta.time().now_ms())
}
