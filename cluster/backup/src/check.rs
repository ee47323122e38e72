//! Validates the records of a backup. The same rules apply to a file and to the commands that restore it, so a file that was
//! verified gives no void command. A changed rule needs a new feature level.

use bytes::Bytes;
use flotte_cluster_sink_catalog::Sink;
use flotte_mqtt::ByteStr;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::topic::{SubscriptionFilter, TopicName};
use flotte_proto::backup_record::Record;
use flotte_proto::restore::Command;
use flotte_proto::{BackupMessage, BackupQueued, BackupSession, BackupShare, Restore};

/// The size of the largest MQTT packet.
const MESSAGE_BYTES_MAX: u64 = 256 << 20;
/// Leaves room to count on without an overflow.
const NUMBER_MAX: u64 = 1 << 62;
/// The largest subscription identifier [MQTT5 3.8.2.1.2].
const ID_MAX: u32 = 268_435_455;

type Checked = Result<(), String>;

/// Validates a record of a file.
pub fn record(record: &Record) -> Checked {
    match record {
        Record::Head(head) => {
            require(head.id != 0, "the id of the backup")?;
            let patterns = flotte_mqtt::topic::DeviceTopics::parse(&head.device_topics);
            require(patterns.is_ok(), "the patterns of device topics")
        }
        Record::Retained(one) => retained(one),
        Record::Session(one) => session(one),
        Record::Share(one) => share(one),
        Record::Queued(one) => queued(one),
        Record::Ban(ban) => require(
            ban.target
                .as_ref()
                .is_some_and(|target| target.kind.is_some()),
            "the target of a ban",
        ),
        Record::Role(role) => flotte_cluster_users::check::role(role),
        Record::User(user) => flotte_cluster_users::check::user(user),
        Record::Sink(one) => Sink::new(one.clone()).map(drop),
        Record::Part(part) => require(!part.is_empty(), "a part of a message"),
        Record::End(_) | Record::Failed(_) => Ok(()),
    }
}

/// Validates a command of any group.
pub fn command(restore: &Restore) -> Checked {
    require(restore.attempt <= NUMBER_MAX, "the number of the attempt")?;
    match &restore.command {
        Some(Command::Step(_)) => Ok(()),
        Some(Command::Retained(one)) => retained(one),
        Some(Command::Session(one)) => session(one),
        Some(Command::Share(one)) => share(one),
        Some(Command::Queued(one)) => queued(one),
        Some(Command::Sink(one)) => Sink::new(one.clone()).map(drop),
        None => Err("Restore without a command".into()),
    }
}

fn retained(one: &BackupMessage) -> Checked {
    let has_payload = !one.payload.is_empty() || one.parts_bytes > one.properties_bytes;
    message(one).and(require(has_payload, "a retained payload"))
}

fn message(message: &BackupMessage) -> Checked {
    TopicName::parse(text(&message.topic)?).map_err(|error| format!("topic: {error}"))?;
    text(&message.publisher)?;
    require(message.qos <= 2, "a QoS")?;
    let sizes = message.properties_bytes..=MESSAGE_BYTES_MAX;
    require(sizes.contains(&message.parts_bytes), "a message size")
}

fn session(session: &BackupSession) -> Checked {
    text(&session.client)?;
    require(session.first <= NUMBER_MAX, "a sequence number")?;
    require(session.continued || session.expiry_s > 0, "an expiry")?;
    let ids = &session.begun;
    let are_ids = ids.iter().all(|id| (1..=0xffff).contains(id));
    require(are_ids && ids.is_sorted_by(|a, b| a < b), "a packet id")?;
    session.subscriptions.iter().try_for_each(|one| {
        filter(&one.filter)?;
        terms(one.options, one.id)
    })
}

fn share(share: &BackupShare) -> Checked {
    let is_shared = filter(&share.share)?.share.is_some();
    require(
        is_shared && !share.members.is_empty(),
        "a shared subscription",
    )?;
    share.members.iter().try_for_each(|one| {
        text(&one.client)?;
        terms(one.options, one.id)
    })
}

fn queued(queued: &BackupQueued) -> Checked {
    queued.message.iter().try_for_each(message)?;
    queued.copies.iter().try_for_each(|copy| {
        let mut ids = copy.subscription_ids.iter();
        let is_valid = copy.qos <= 2 && ids.all(|id| (1..=ID_MAX).contains(id));
        // The queue of a shared subscription is restored as if it had given nothing to a member.
        let waits = queued.message.is_some() && !copy.sent;
        require(is_valid && (waits || !copy.shared), "a queued message")?;
        copy.job.iter().try_for_each(|job| {
            let is_in_session = queued.message.is_some() && !copy.shared && copy.qos == 2;
            let has_queue = filter(&job.share)?.share.is_some();
            require(is_in_session && has_queue, "the job of a worker")
        })
    })
}

fn terms(options: u32, id: u32) -> Checked {
    let are_options = u8::try_from(options).is_ok_and(|b| SubscribeOptions::from_byte(b).is_ok());
    require(are_options && id <= ID_MAX, "a subscription")
}

fn filter(bytes: &Bytes) -> Result<SubscriptionFilter, String> {
    SubscriptionFilter::parse(text(bytes)?).map_err(|error| format!("topic filter: {error}"))
}

fn text(bytes: &Bytes) -> Result<ByteStr, String> {
    ByteStr::try_from(bytes.clone()).map_err(|error| format!("a name: {error}"))
}

fn require(is_valid: bool, what: &str) -> Checked {
    match is_valid {
        true => Ok(()),
        false => Err(format!("{what} is invalid")),
    }
}
