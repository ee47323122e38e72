//! The sentences about queues that fill up or overflow. The log and the list of problems use the same ones.

use flotte_api::backlogs::BacklogLimit;
use flotte_cluster::handle::{EndCause, EndedBacklog};
use flotte_cluster::sinks::LaneId;
use flotte_core::notices::NAME_CHARS_MAX;
use flotte_text::visible::cut;

use super::group::Urgent;

/// A node warns when less time than this is left.
pub(super) const WARN_S: u64 = 30 * 60;

/// Names the owner of a queue.
pub(super) fn owner(name: &str, is_shared: bool) -> String {
    if let Some(LaneId { sink, number, .. }) = LaneId::parse(name.as_bytes()) {
        return format!(
            "{}sink `{sink}`",
            if number.is_some() {
                ""
            } else {
                "dead letters of "
            }
        );
    }
    // Backticks are formatting in a sentence, so those of a client are escaped.
    let name = cut(name, NAME_CHARS_MAX).replace('`', "\\u{60}");
    let kind = if is_shared {
        "shared subscription"
    } else {
        "client"
    };
    format!("{kind} `{name}`")
}

/// All lanes of a queue have the same sentences, so that the queue is named once.
pub(super) fn overflows(one: &Urgent) -> String {
    let queue = &one.backlog;
    let what = match one.is_lane {
        true => " in at least one lane, and drops messages".to_owned(),
        false => format!(", and has dropped {} messages so far", queue.dropped),
    };
    let owner = owner(&queue.name, queue.shared);
    format!("the queue of {owner} is full{what}: {}", remedy(one))
}

pub(super) fn fills(one: &Urgent) -> String {
    let queue = &one.backlog;
    let when = match one.is_lane {
        true => format!("within {} in at least one lane", time(WARN_S)),
        false => format!("in about {}", time(queue.full_in_s.unwrap_or_default())),
    };
    format!(
        "the queue of {} will be full {when}, and will then drop messages: {}",
        owner(&queue.name, queue.shared),
        remedy(one)
    )
}

/// `percent` is the share of the `largest` queue in all backlogs.
pub(super) fn budget_fills(
    node: &str,
    limit: BacklogLimit,
    left_s: u64,
    largest: &str,
    percent: u64,
) -> String {
    let advice = if percent < 5 {
        format!(
            "Many queues hold them: even the largest, that of {largest}, has less than 5 %. Purge the forgotten sessions that \
             `flotte ctl sessions` lists"
        )
    } else {
        format!("The largest is that of {largest}: let it be read, purge it if it is forgotten")
    };
    format!(
        "the backlogs on node {node} will reach `{}` in about {}, and the largest queues will then drop messages. {advice}, or {}",
        key(limit),
        time(left_s),
        more_budget(limit)
    )
}

/// `others` is the number of further sessions that are about to expire.
pub(super) fn expires(client: &str, messages: u64, left_s: u64, others: u64) -> String {
    let further = match others {
        0 => String::new(),
        _ => format!(", and so do {others} other sessions"),
    };
    format!(
        "the session of {} expires in about {} with its {messages} queued messages{further}: bring the client back, or purge \
         its session",
        owner(client, false),
        time(left_s)
    )
}

/// The sentence is the same for all lanes of a queue, so that the queue is named once.
pub(super) fn share_expires(name: &str) -> String {
    format!(
        "the {} ends within {} with its queued messages, because the session of its last member expires: start a member. \
         `flotte ctl shares` shows the queue",
        owner(name, true),
        time(WARN_S)
    )
}

pub(super) fn has_ended(one: &EndedBacklog) -> String {
    let owner = owner(&one.name, one.is_shared);
    match &one.cause {
        EndCause::LastMemberLeft => {
            format!("the last member has left the {owner}, and its queued messages are deleted")
        }
        EndCause::Expired if one.is_shared => format!(
            "the {owner} has ended with the session of its last member, and its queued messages are lost"
        ),
        EndCause::Expired => format!(
            "the session of {owner} has expired, and its queued messages are lost: see the client's Session Expiry Interval, or \
             `mqtt.session_expiry_3x_s`"
        ),
        EndCause::TakenBy(user) => {
            let who = user
                .as_ref()
                .map_or("a client without a user name".into(), |name| {
                    format!("the user {:?}", cut(name, NAME_CHARS_MAX))
                });
            format!(
                "{who} has connected with the id of {owner}, which belonged to another user. The old session is deleted, and its \
                 queued messages are lost: bind client ids to users with a `connect` rule"
            )
        }
    }
}

pub(super) fn limit_of_queue(limit: BacklogLimit, name: &str, is_shared: bool) -> String {
    let mut key = key(limit);
    // A sink has its own limits among its settings.
    if matches!(limit, BacklogLimit::Messages | BacklogLimit::Bytes)
        && LaneId::fits(name.as_bytes())
    {
        key = key.trim_start_matches("session.");
    }
    format!("`{key}` for {}", owner(name, is_shared))
}

pub(super) fn limit_of_node(limit: BacklogLimit, node: &str) -> String {
    format!("`{}` for node {node}", key(limit))
}

/// Names the limit that binds, and says what to do.
fn remedy(one: &Urgent) -> String {
    let queue = &one.backlog;
    let is_of_sink = LaneId::fits(queue.name.as_bytes());
    let action = match (queue.shared, queue.connected) {
        _ if is_of_sink => "See its target with `flotte ctl sinks`",
        (true, true) => "Add members",
        (true, false) => "No member is connected. Start one, purge the sessions of all members",
        (false, true) => "Speed the client up",
        (false, false) => "The client is offline. Bring it back, purge its session",
    };
    let limit = queue.limit.unwrap_or(BacklogLimit::Bytes);
    let (max, unit) = match limit {
        BacklogLimit::Messages => (queue.messages_max.unwrap_or_default(), "messages"),
        BacklogLimit::Bytes => (queue.bytes_max, "bytes"),
        BacklogLimit::Memory | BacklogLimit::Disk => {
            let node = (one.node.as_ref()).map_or("a node".into(), |name| format!("node {name},"));
            return format!(
                "it is among the largest on {node} whose backlogs have reached `{}`. {action}, or {}",
                key(limit),
                more_budget(limit)
            );
        }
    };
    if !queue.shared && queue.name.starts_with("$bridge/") {
        return format!(
            "its own limit is {max} {unit}. See the remote broker with `flotte ctl bridges`, or raise `queue_max_{unit}` of the bridge"
        );
    }
    if is_of_sink {
        return format!(
            "its own limit is {max} {unit} for each lane. {action}, or raise `queue_max_{unit}` of the sink"
        );
    }
    let each = if one.is_lane { " for each lane" } else { "" };
    format!(
        "its own limit is {max} {unit}{each}. {action}, or raise `{}` (or `max_{unit}` in its `[[session.queue]]` rule) and run \
         `flotte ctl reload`",
        key(limit)
    )
}

/// Unless its key is set, the limit of all backlogs follows from what is free.
fn more_budget(limit: BacklogLimit) -> String {
    let resource = match limit {
        // The memory limits how many chunks a node can list.
        BacklogLimit::Disk => "disk space, or more memory if most of its disk is free",
        _ => "memory",
    };
    format!(
        "give the node more {resource}. If the key is set, raise it and run `flotte ctl reload`"
    )
}

fn key(limit: BacklogLimit) -> &'static str {
    match limit {
        BacklogLimit::Messages => "session.queue_max_messages",
        BacklogLimit::Bytes => "session.queue_max_bytes",
        BacklogLimit::Memory => "session.backlog_memory",
        BacklogLimit::Disk => "session.backlog_disk",
    }
}

fn time(seconds: u64) -> String {
    if seconds < 120 {
        format!("{seconds} s")
    } else {
        format!("{} min", seconds / 60)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_can_neither_format_nor_break_a_sentence() {
        assert_eq!(owner("a`b\n", false), r"client `a\u{60}b\n`");
    }
}
