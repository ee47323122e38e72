//! Timers of offline clients: the will delay and the session expiry.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotte_proto::session_command::Command;

use super::{Effects, GroupState, NEVER_S};
use crate::group::EndCause;
use crate::group::clients::Client;
use crate::group::wills::{could_return, will_due};

impl GroupState {
    pub(in crate::group) fn arm(&mut self, id: &Bytes, client: &Client) {
        if let Some(due) = next_due(client) {
            self.timers_of(client).insert((due, id.clone()));
        }
    }

    pub(super) fn timers_of(&mut self, client: &Client) -> &mut BTreeSet<(u64, Bytes)> {
        match client.will_after_s {
            None => &mut self.timers,
            Some(_) => &mut self.put_off,
        }
    }

    /// Returns at most `limit` timer commands due at state time `now_ms`. `open_ms` is how long clients could reach some node.
    pub fn due(&self, now_ms: u64, open_ms: u64, limit: usize) -> Vec<Command> {
        let is_due = |(due, _): &&(u64, Bytes)| *due <= now_ms;
        let had_time = |(_, id): &&(u64, Bytes)| {
            let client = self.clients.get(id);
            client.is_some_and(|client| could_return(client, open_ms))
        };
        let put_off = self.put_off.iter().take_while(is_due);
        let put_off = put_off.take_while(had_time);
        let passed = self.timers.iter().take_while(is_due).chain(put_off);
        let commands = passed.filter_map(|(_, id)| {
            let client = self.clients.get(id)?;
            let (client_id, epoch) = (id.clone(), client.epoch);
            if end_due(client).is_some_and(|due| due <= now_ms) {
                return Some(Command::End(flotte_proto::End {
                    client: client_id,
                    epoch,
                }));
            }
            Some(Command::FireWill(flotte_proto::FireWill {
                client: client_id,
                epoch,
            }))
        });
        commands.take(limit).collect()
    }

    /// Ends a session if it has expired.
    pub(super) fn end_due(&mut self, id: &Bytes, epoch: u64, effects: &mut Effects) {
        let now = self.time_ms;
        let due = |c: &Client| {
            c.epoch == epoch && !c.is_connected() && end_due(c).is_some_and(|due| due <= now)
        };
        if !self.clients.get(id).is_some_and(due) {
            return;
        }
        let Some(mut client) = self.remove(id) else {
            return;
        };
        if let Some(home) = client.home.take() {
            self.leave_behind(home, id, epoch, effects);
        }
        self.note_loss(id, &client, EndCause::Expired, effects);
        self.end_session(&mut client, effects);
        if client.will_after_s.is_none()
            && let Some(will) = client.will.take()
        {
            self.fire(id.clone(), client.epoch, *will, None, effects);
        }
        self.keep(id.clone(), client);
    }
}

fn after(since_ms: u64, seconds: u32) -> Option<u64> {
    (seconds != NEVER_S).then(|| since_ms.saturating_add(u64::from(seconds) * 1000))
}

pub(super) fn end_due(client: &Client) -> Option<u64> {
    if client.is_trace() {
        return Some(client.unsettled_until_ms);
    }
    // A client that the broker disconnected and that has no session left is kept only for its will.
    let has_session = client.home.is_some() || client.session.is_some();
    let is_over = client.will_after_s.is_some() && !has_session;
    after(client.offline_since_ms?, client.expiry_s).filter(|_| !is_over)
}

pub(super) fn next_due(client: &Client) -> Option<u64> {
    match (will_due(client), end_due(client)) {
        (Some(will), Some(end)) => Some(will.min(end)),
        (will, end) => will.or(end),
    }
}
