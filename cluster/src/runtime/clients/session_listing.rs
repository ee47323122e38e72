//! Statistics and paged lists of the clients in the session groups, for operators.

use bytes::Bytes;
use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_state::group::{Client, Counts, GroupMachine, GroupState, Sums, Usage};
use flotte_cluster_types::id::GroupId;
use flotte_proto::{ClientSummary, ClientsResponse, QueueSummary, SummaryPage};
use prost::Message;

use crate::runtime::node::{Node, Replica};

/// How many clients are scanned under one lock. The replica cannot apply entries during the scan.
const LOOK: usize = 1_000;
/// The maximum number of clients per page.
const PAGE_MAX: usize = 1_000;
/// The byte limit of a page, not counting its last client. Pages share the stream with consensus.
const PAGE_BYTES_MAX: usize = 128 << 10;

/// Session statistics of one group.
#[derive(Debug, Clone, Copy)]
pub struct LedSessions {
    pub group: GroupId,
    /// Message copies, counted since the group was created.
    pub copies: Counts,
    /// Totals over the sessions and their contents.
    pub sums: Sums,
    /// The number and bytes of partly received large messages.
    pub coming: (usize, u64),
    pub sessions: usize,
    /// The approximate size of the group's state. A message counts once, however many queues hold it.
    pub bytes: u64,
    /// Entries that the slowest replica lacks.
    pub lag: u64,
    /// The age of the oldest presence event that is not published everywhere.
    pub presence_lag_ms: u64,
    pub presence_dropped: u64,
}

/// The quota usage of all clients in the local replicas.
pub fn usage(node: &Node) -> Usage {
    let mut all = Usage::default();
    let machines = node.machines();
    machines
        .iter()
        .for_each(|machine| all += machine.users().all());
    all
}

/// Session statistics for each group that this node leads. Each group has one leader, so the nodes' figures add up.
pub fn led(node: &Node) -> Vec<LedSessions> {
    let groups = node.groups.read().clone();
    let is_led = |replica: &Replica| replica.group.status().leader == Some(node.id);
    let led = groups
        .into_values()
        .filter(|one| is_led(one) && node.lease.held());
    led.map(|replica| {
        let lags = replica.group.lagging(0).into_iter().map(|(_, lag)| lag);
        let now_ms = replica.machine.time().now_ms();
        let state = replica.machine.read();
        let oldest = state.presence().oldest();
        LedSessions {
            group: replica.machine.group(),
            copies: *state.sessions().counts(),
            sums: state.sessions().sums(),
            coming: state.assembling(),
            sessions: state
                .sessions()
                .len()
                .saturating_sub(state.sink_lane_ends().len()),
            bytes: state.bytes() + state.backlog().chunks.file_bytes,
            lag: lags.max().unwrap_or(0),
            presence_lag_ms: oldest.map_or(0, |event| now_ms.saturating_sub(event.time_ms)),
            presence_dropped: state.presence().dropped(),
        }
    })
    .collect()
}

/// Lists a page of the clients in the local replicas. May be slow if few clients match.
pub fn summary_page(node: &Node, page: &SummaryPage) -> ClientsResponse {
    let machines = node.machines();
    let indexes = machines
        .iter()
        .map(|machine| (machine.group().0, machine.read().index()));
    let group_indexes = indexes.collect();
    if let Some(id) = &page.client {
        let mut found = machines.iter().filter_map(|machine| {
            let state = machine.read();
            let client = state
                .client(id)
                .filter(|client| !client.is_trace() && !LaneId::fits(id))?;
            Some(summary(machine, &state, id, client))
        });
        return ClientsResponse {
            summaries: found.next().into_iter().collect(),
            group_indexes,
            ..ClientsResponse::default()
        };
    }
    let limit = (page.limit as usize).clamp(1, PAGE_MAX);
    let mut all: Vec<ClientSummary> = Vec::new();
    let mut more = false;
    for machine in machines {
        let (summaries, has_more) = page_of(&machine, page, limit);
        more |= has_more;
        all.extend(summaries);
    }
    all.sort_unstable_by(|a, b| a.client.cmp(&b.client));
    let mut bytes = 0;
    let fits = all.iter().take_while(|one| {
        let has_capacity = bytes < PAGE_BYTES_MAX;
        bytes += one.encoded_len();
        has_capacity
    });
    let count = fits.count().min(limit);
    more |= all.len() > count;
    all.truncate(count);
    ClientsResponse {
        summaries: all,
        group_indexes,
        more,
        ..ClientsResponse::default()
    }
}

/// Returns the first matching clients of a group, and whether there are more.
fn page_of(machine: &GroupMachine, page: &SummaryPage, limit: usize) -> (Vec<ClientSummary>, bool) {
    // An empty name selects the clients without a user.
    let user = page.user.as_deref().filter(|name| !name.is_empty());
    let is_wanted = |client: &Client| {
        let is_connected = client.offline_since_ms.is_none();
        (page.user.is_none() || client.user.as_deref() == user)
            && page.connected.is_none_or(|wanted| wanted == is_connected)
    };
    let (mut found, mut after) = (Vec::new(), page.after.to_vec());
    let mut bytes = 0;
    loop {
        let state = machine.read();
        let (mut looked, mut last) = (0, None);
        for (id, client) in state.clients_after(&after).take(LOOK) {
            (looked, last) = (looked + 1, Some(id));
            if !is_wanted(client) || client.is_trace() || LaneId::fits(id) {
                continue;
            }
            if found.len() == limit || bytes >= PAGE_BYTES_MAX {
                return (found, true);
            }
            let client = summary(machine, &state, id, client);
            bytes += client.encoded_len();
            found.push(client);
        }
        match last.map(<[u8]>::to_vec) {
            Some(id) if looked == LOOK => after = id,
            _ => return (found, false),
        }
    }
}

fn summary(
    machine: &GroupMachine,
    state: &GroupState,
    id: &[u8],
    client: &Client,
) -> ClientSummary {
    let (session, time) = (client.session, machine.time());
    let queue = session.and_then(|session| state.sessions().holds(session));
    ClientSummary {
        group: machine.group().0,
        queue: queue.map(|queue| QueueSummary {
            oldest_ms: time.date_ms(queue.oldest_ms),
            ..queue
        }),
        client: Bytes::copy_from_slice(id),
        user: client.user.as_deref().map(Into::into),
        home: client.home.map_or(0, |home| home.node.0),
        expiry_s: client.expiry_s,
        epoch: client.epoch,
        opened_ms: time.date_ms(client.opened_ms),
        offline_since_ms: client.offline_since_ms.map(|ms| time.date_ms(ms)),
        will_bytes: client.will.as_ref().map_or(0, |will| {
            (will.topic.len() + will.properties.len() + will.payload.len()) as u64
        }),
    }
}
