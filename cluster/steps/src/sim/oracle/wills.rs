//! Checks that each will fires once, and arrives in its place.

use super::{OpenConn, Oracle};
use crate::sim::world::topics::{WILLS, client_id, group_of, matches};

/// A will that was committed.
#[derive(Debug)]
pub struct WillState {
    pub client: usize,
    pub epoch: u64,
    pub delay_s: u32,
    pub discarded: bool,
    pub fired: bool,
    /// When it was published for the first time.
    sent: Option<u64>,
    /// The subscriptions that must receive the will.
    expected: Vec<(usize, usize, u64)>,
}

impl WillState {
    pub fn new(client: usize, epoch: u64, delay_s: u32) -> WillState {
        WillState {
            client,
            epoch,
            delay_s,
            discarded: false,
            fired: false,
            sent: None,
            expected: Vec::new(),
        }
    }
}

impl Oracle {
    /// A node publishes a will, for the first time or again.
    pub fn will_sent(&mut self, message: u64, now: u64) {
        if let Some(fate) = self.wills.get_mut(&message) {
            fate.sent.get_or_insert(now);
        }
    }

    /// A will must arrive before its client's publishes on a later connection. Subscriptions made after the will was first
    /// published are exempt, because a will is published again until all destinations have confirmed it.
    pub(super) fn heard_will(&mut self, conn: usize, message: u64) {
        let (Some(alive), Some(fate)) = (self.alive.get(&conn), self.wills.get(&message)) else {
            return;
        };
        let heard = alive.heard.get(&fate.client);
        let mut subs = self.subs.range((conn, 0)..=(conn, usize::MAX));
        let was_there = subs.any(|((_, filter), sub)| {
            matches(*filter, WILLS) && fate.sent.is_none_or(|sent| sub.since < sent)
        });
        if was_there && heard.is_some_and(|epoch| *epoch > fate.epoch) {
            let client = fate.client;
            let what = format!("conn {conn} got will {message} after c{client} published again");
            self.fail("P5", what);
        }
    }

    pub fn will_fired(&mut self, message: u64) {
        let expected = self.subscribers(WILLS);
        self.counts.wills += 1;
        let Some(fate) = self.wills.get_mut(&message) else {
            return self.fail("P5", format!("will {message} was never committed"));
        };
        if fate.fired {
            return self.fail("P5", format!("will {message} fired twice"));
        }
        (fate.fired, fate.expected) = (true, expected);
        let (client, epoch) = (fate.client, fate.epoch);
        let is_connected = |alive: &OpenConn| {
            alive.client == client && alive.epoch == epoch && self.meta.is_up(alive.node)
        };
        let is_newest = self.newest.get(&client).is_some_and(|n| n.0 == epoch);
        if is_newest && self.alive.values().any(is_connected) {
            self.fail(
                "P5",
                format!("will {message} fired while c{client} is connected"),
            );
        }
    }

    pub(super) fn check_wills(&mut self) {
        let mut lost = Vec::new();
        for (message, fate) in &self.wills {
            for expected in &fate.expected {
                let has = self.has(expected.0, *message);
                if !fate.discarded && self.is_active(expected.0, expected.1, expected.2) && !has {
                    lost.push(format!("will {message} never reached conn {}", expected.0));
                }
            }
            let group = group_of(fate.client, self.groups.len() as u32);
            let id = client_id(fate.client);
            let client = self.groups[&group].client(&id);
            let waits = client.is_some_and(|c| c.epoch == fate.epoch && c.will.is_some());
            if !fate.fired && !fate.discarded && !waits && fate.delay_s == 0 {
                lost.push(format!("will {message} of c{} is lost", fate.client));
            }
        }
        for what in lost {
            self.fail("P5", what);
        }
    }
}
