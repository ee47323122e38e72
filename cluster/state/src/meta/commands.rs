//! Decodes and validates the commands of group 0, by the same rules before the commit and during apply. It changes no state.

use bytes::Bytes;
use flotte_cluster_backup::check;
use flotte_cluster_sink_catalog::{Change, Sink};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_users::check::has_previous_hashes;
use flotte_mqtt::ByteStr;
use flotte_mqtt::topic::TopicName;
use flotte_proto::change_device_topics::Step;
use flotte_proto::meta_command::Command;
use flotte_proto::{ChangeSink, ChangeUsers, Found, MetaCommand, Restore, restore};
use prost::Message;

use super::ban::{Ban, BanTarget};
use super::routes::{parse_filter, parse_share_name};
use crate::entries::{InvalidCommand, unknown_command};

/// Maximum number of session groups; the configuration allows fewer. Each group takes memory on all nodes.
const SESSION_GROUPS_MAX: u32 = 1_024;

/// Decodes and validates a command for a log entry of feature level `level`.
pub fn read_command(command: Bytes, level: FeatureLevel) -> Result<Command, InvalidCommand> {
    let decoded =
        MetaCommand::decode(command.clone()).map_err(|e| InvalidCommand::Void(e.to_string()))?;
    let decoded = decoded.command.ok_or_else(|| unknown_command(&command))?;
    let since = required_level(&decoded);
    if since > level {
        return Err(InvalidCommand::Early(since));
    }
    check(&decoded).map_err(InvalidCommand::Void)?;
    Ok(decoded)
}

/// The feature level that introduced a command. In an entry of a lower level the command is void, as it is for older versions.
fn required_level(command: &Command) -> FeatureLevel {
    match command {
        Command::Found(_)
        | Command::Up(_)
        | Command::Down(_)
        | Command::SetRoute(_)
        | Command::SetShare(_)
        | Command::Retain(_)
        | Command::Join(_)
        | Command::Leaving(_)
        | Command::Forget(_)
        | Command::Place(_)
        | Command::Settled(_)
        | Command::Draining(_)
        | Command::RetainPart(_) => FeatureLevel::FIRST,
        Command::SetGroupRoute(_) => FeatureLevel::DURABLE_SESSIONS,
        Command::ChangeSink(ChangeSink {
            precondition: Some(_),
            ..
        })
        | Command::ChangeUsers(ChangeUsers {
            precondition: Some(_),
            ..
        }) => FeatureLevel::PRECONDITIONS,
        Command::ChangeUsers(ChangeUsers {
            change: Some(change),
            ..
        }) if has_previous_hashes(change) => FeatureLevel::PREVIOUS_HASHES,
        Command::ChangeUsers(ChangeUsers {
            change: Some(flotte_cluster_users::Change::SetUsers(changes)),
            ..
        }) if !changes.roles.is_empty() => FeatureLevel::ROLES_IN_BATCHES,
        Command::ChangeSink(_)
        | Command::Restore(Restore {
            command: Some(restore::Command::Sink(_)),
            ..
        }) => FeatureLevel::SINKS,
        Command::Restore(_) => FeatureLevel::BACKUPS,
        Command::ChangeDeviceTopics(change) => match change.step() {
            Step::ProposeMove | Step::Drop => FeatureLevel::PATTERN_MOVES,
            _ => FeatureLevel::DEVICE_TOPICS,
        },
        Command::AddBan(add) if add.since_ms > 0 || add.until_ms > 0 => FeatureLevel::DATED_BANS,
        Command::AddBan(_) | Command::RemoveBan(_) => FeatureLevel::BANS,
        Command::SetZone(_) | Command::SetUnfitGroups(_) | Command::Reshape(_) => {
            FeatureLevel::ZONES
        }
        Command::ChangeUsers(_) => FeatureLevel::USERS,
        Command::SetClientsBudget(_) => FeatureLevel::SHARED_QUOTAS,
        Command::SetRetainedBudget(_) => FeatureLevel::EXACT_QUEUES,
    }
}

/// Validates a command independently of the state. Replicas of all versions must agree on which commands are void. So a new or
/// changed rule needs a new feature level, and must check the level of the entry.
pub fn check(command: &Command) -> Result<(), String> {
    match command {
        Command::Found(found) => check_found(found),
        Command::SetRoute(route) => parse_filter(route.filter.clone()).map(drop),
        Command::SetGroupRoute(route) => {
            let name = route.share.clone().map(parse_share_name);
            name.transpose()?;
            parse_filter(route.filter.clone()).map(drop)
        }
        Command::SetShare(share) => {
            parse_filter(share.filter.clone())?;
            parse_share_name(share.group.clone()).map(drop)
        }
        Command::Retain(retain) => {
            let message = retain.message.as_ref().ok_or("Retain without message")?;
            parse_topic(message.topic.clone()).map(drop)
        }
        Command::RetainPart(part) => match &part.begin {
            Some(begin) => parse_topic(begin.topic.clone()).map(drop),
            None => Ok(()),
        },
        Command::Restore(restore) => check::command(restore),
        Command::ChangeUsers(command) => flotte_cluster_users::check::command(
            command
                .change
                .as_ref()
                .ok_or("ChangeUsers without a change")?,
        ),
        Command::ChangeSink(command) => match command
            .change
            .as_ref()
            .ok_or("ChangeSink without a change")?
        {
            Change::Set(record) => Sink::new(record.clone()).map(drop),
            Change::Remove(_) => Ok(()),
        },
        Command::AddBan(add) => Ban::starting(add.clone(), 0).map(drop),
        Command::RemoveBan(remove) => BanTarget::from_wire(remove.target.clone()).map(drop),
        _ => Ok(()),
    }
}

fn check_found(found: &Found) -> Result<(), String> {
    let settings = found.settings.as_ref().ok_or("Found without settings")?;
    match settings.session_groups {
        0..=SESSION_GROUPS_MAX => Ok(()),
        groups => Err(format!("Found with {groups} session groups")),
    }
}

pub(crate) fn parse_topic(bytes: Bytes) -> Result<TopicName, String> {
    let text = ByteStr::try_from(bytes).map_err(|e| format!("topic: {e}"))?;
    TopicName::parse(text).map_err(|e| format!("topic: {e}"))
}
