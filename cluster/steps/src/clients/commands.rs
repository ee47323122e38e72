//! Builds the commands for a client's routes, large messages and disconnect.

use bytes::Bytes;
use flotte_cluster_state::meta::{NodeWants, Routes, ShareMembers};
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_proto::meta_command::Command;
use flotte_proto::{
    Close, GroupWants, Retain, RetainBegin, RetainPart, SetGroupRoute, SetRoute, SetShare,
    session_command,
};

/// Ends a connection. Removes the fields that some member does not understand yet.
pub fn close(mut close: Close, level: FeatureLevel) -> session_command::Command {
    super::legacy::fit_close(&mut close, level);
    session_command::Command::Close(close)
}

/// Sets this node's route. `value` holds the bits of [`NodeWants`], or of [`ShareMembers`] for a shared subscription.
pub fn set_node_route(filter: &SubscriptionFilter, value: u32) -> Command {
    let (wants, members) = (NodeWants::from_bits(value), ShareMembers::from_bits(value));
    match encode(filter) {
        (None, filter) => Command::SetRoute(SetRoute {
            filter,
            present: wants != NodeWants::Nothing,
            qos0_only: wants == NodeWants::Qos0,
        }),
        (Some(group), filter) => Command::SetShare(SetShare {
            group,
            filter,
            members: members.count,
            away: members.away,
        }),
    }
}

/// Sets the route to a session group, for its sessions or for a shared queue.
pub fn set_group_route(filter: &SubscriptionFilter, group: GroupId, wants: GroupWants) -> Command {
    let (share, filter) = encode(filter);
    Command::SetGroupRoute(SetGroupRoute {
        group: group.0,
        filter,
        share,
        wants: wants.wants,
        version: wants.version,
        lanes: wants.lanes,
        added: wants.added,
    })
}

/// The meta index of a route that is recent enough to make [`set_group_route`] unnecessary.
pub fn group_route(
    routes: &Routes,
    filter: &SubscriptionFilter,
    group: GroupId,
    wants: GroupWants,
) -> Option<u64> {
    let Some(share) = &filter.share else {
        return routes.index_serving(&filter.filter, group, &wants);
    };
    let queue_route = routes.queue_route(share, &filter.filter)?;
    let is_recent = queue_route.version >= wants.version
        && !queue_route.lacks_lanes(wants.version, wants.added);
    (queue_route.lanes.home == group && is_recent).then_some(queue_route.index)
}

fn encode(filter: &SubscriptionFilter) -> (Option<Bytes>, Bytes) {
    let copy = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let share = filter.share.as_ref().map(|name| copy(name.as_str()));
    (share, filter.filter.text().as_bytes().clone())
}

/// Moves the payload of a retained message into parts of `size` bytes. They must be committed before the message.
pub fn retain_parts(retain: &mut Retain, number: u64, size: usize) -> Vec<RetainPart> {
    let message = retain.message.get_or_insert_default();
    let payload = std::mem::take(&mut message.payload);
    let mut begin = Some(RetainBegin {
        topic: message.topic.clone(),
        payload_bytes: payload.len() as u64,
        bytes: (message.topic.len() + message.properties.len() + payload.len()) as u64,
        messages_max: retain.messages_max,
        bytes_max: retain.bytes_max,
    });
    let parts = split(&[payload], size).into_iter();
    let parts = parts.map(|(offset, data)| RetainPart {
        number,
        offset,
        data,
        begin: begin.take(),
    });
    parts.collect()
}

/// Splits consecutive pieces into parts of at most `size` bytes, each with its offset. The parts share the memory of the pieces.
pub fn split(pieces: &[Bytes], size: usize) -> Vec<(u64, Bytes)> {
    let (mut parts, mut offset) = (Vec::new(), 0);
    for piece in pieces {
        for part in piece.chunks(size) {
            parts.push((offset, piece.slice_ref(part)));
            offset += part.len() as u64;
        }
    }
    parts
}
