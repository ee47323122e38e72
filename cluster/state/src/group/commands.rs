//! Decodes and validates the commands of session groups. The same rules are used before the commit and during apply.

use bytes::Bytes;
use flotte_cluster_backup::check;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::session_command::Command;
use flotte_proto::{SessionCommand, Subscribe};
use prost::Message;

use super::sessions::parse;
use crate::entries::{InvalidCommand, unknown_command};
use crate::meta::parse_topic;

/// Decodes and validates a command for a log entry of feature level `level`.
pub fn read_command(command: Bytes, level: FeatureLevel) -> Result<Command, InvalidCommand> {
    let decoded =
        SessionCommand::decode(command.clone()).map_err(|e| InvalidCommand::Void(e.to_string()))?;
    let decoded = decoded.command.ok_or_else(|| unknown_command(&command))?;
    let since = required_level(&decoded);
    if since > level {
        return Err(InvalidCommand::Early(since));
    }
    check(&decoded).map_err(InvalidCommand::Void)?;
    Ok(decoded)
}

/// Validates a command independently of the state. Replicas of all versions must agree here on which commands are void.
fn check(command: &Command) -> Result<(), String> {
    match command {
        Command::Subscribe(subscribe) => check_filters(subscribe),
        Command::DeviceSubscribe(own) => own.subscribe.iter().try_for_each(check_filters),
        Command::DeviceRetain(device) => {
            let message = device.retain.as_ref().and_then(|one| one.message.as_ref());
            parse_topic(message.ok_or("Retain without message")?.topic.clone()).map(drop)
        }
        Command::JoinShare(join) => check_share(&join.share),
        Command::SetLane(order) => {
            check_share(&order.share.as_ref().ok_or("SetLane without a share")?.share)
        }
        Command::AddLanes(add) if add.cut.is_none() && add.count < 2 => {
            Err("AddLanes with fewer than two lanes".into())
        }
        Command::Restore(restore) => check::command(restore),
        _ => Ok(()),
    }
}

fn check_share(text: &Bytes) -> Result<(), String> {
    match parse(text.clone())?.share {
        Some(_) => Ok(()),
        None => Err("a shared subscription without a name".into()),
    }
}

fn check_filters(subscribe: &Subscribe) -> Result<(), String> {
    let mut filters = subscribe.set.iter().map(|one| one.filter.clone());
    filters.try_for_each(|filter| parse(filter).map(drop))
}

/// The feature level that introduced a command. In an entry of a lower level the command is void, as it is for older versions.
fn required_level(command: &Command) -> FeatureLevel {
    match command {
        Command::Open(_)
        | Command::Close(_)
        | Command::Offline(_)
        | Command::FireWill(_)
        | Command::OutboxDone(_)
        | Command::End(_)
        | Command::Notified(_)
        | Command::HomeGone(_) => FeatureLevel::FIRST,
        Command::TakeOutbox(_) => FeatureLevel::RETURNED_WILLS,
        Command::Purge(_) => FeatureLevel::OWNED_CLIENTS,
        Command::Enqueue(_)
        | Command::Subscribe(_)
        | Command::Settle(_)
        | Command::StorePublish(_)
        | Command::Release(_)
        | Command::DropExpired(_)
        | Command::Part(_)
        | Command::JoinShare(_)
        | Command::LeaveShare(_)
        | Command::Moved(_) => FeatureLevel::DURABLE_SESSIONS,
        Command::Restore(_) => FeatureLevel::BACKUPS,
        Command::Adopt(_) => FeatureLevel::PATTERN_MOVES,
        Command::DeviceRetain(one) if one.adopt.is_some() || one.was_mixed => {
            FeatureLevel::PATTERN_MOVES
        }
        Command::DeviceRetain(_) | Command::DeviceSubscribe(_) => FeatureLevel::DEVICE_TOPICS,
        Command::AskLane(_) | Command::SetLane(_) | Command::AskKey(_) => FeatureLevel::LANES,
        Command::AddLanes(_) => FeatureLevel::ADDED_LANES,
        Command::OrderTopic(_) => FeatureLevel::ORDERED_MESSAGES,
        Command::BeginPresence(_) | Command::PresenceDone(_) => FeatureLevel::PRESENCE,
        Command::AdvanceLane(_) => FeatureLevel::SINKS,
        Command::ChangeWill(_) => FeatureLevel::WILL_CHANGES,
        Command::StoreTopicId(_) => FeatureLevel::SN_SESSIONS,
        Command::ApplyQueueRules(_) | Command::GiveWay(_) | Command::RefusePublish(_) => {
            FeatureLevel::EXACT_QUEUES
        }
    }
}
