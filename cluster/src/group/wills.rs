//! What becomes of the wills of a group's clients.
//!
//! ```text
//!  client's will -- fires --> outbox -- published under its key, WillDone --> (none)
//! ```
//! The leader publishes what is in the outbox. The wills of a client that is back are published by the node that opened it, before
//! anything that the client publishes now: so a device that says "online" is never followed by its own older "offline". A goodbye may
//! come after the Open of another node that it overtook on the way: a will that fires as another node takes the client over waits for the
//! former owner's word.

use bytes::Bytes;
use flotte_proto::{Open, ReturnedWills, TakeWills, Will};

use super::outbox::{FiredWill, Held};
use super::state::{Client, Effects, GroupState, NEVER_S};
use crate::id::NodeRef;

impl GroupState {
    /// The will of a connection whose client is back, by this Open. Says whether one was waiting and is dropped.
    pub(super) fn displace_will(
        &mut self,
        from: NodeRef,
        open: &Open,
        old: Client,
        effects: &mut Effects,
    ) -> bool {
        let owner = old.owner();
        let Some(will) = old.will else { return false };
        // A will whose delay had not passed is dropped when its session goes on, or went down with its node while
        // the client is back in time; it fires when the client itself ended the session [MQTT-3.1.2-8].
        let is_resumed = !open.clean && old.expiry_s > 0;
        if old.will_after_s.is_some() || is_resumed && will.delay_s > 0 {
            return true;
        }
        // An earlier start of the same node has nothing to say any more. This one has: it may never have let that connection in.
        let says = |owner: &NodeRef| match open.wills_first {
            true => *owner == from || owner.node != from.node,
            false => *owner != from,
        };
        let held = owner.filter(says);
        let held = held.map(|_| Held::unheard(old.epoch, self.time_ms));
        self.fire(open.client.clone(), *will, held, effects);
        false
    }

    /// A client whose session the group keeps is back after the delay of its will, but before the leader has said so: all nodes may have
    /// been down [MQTT-3.1.2-8].
    pub(super) fn fire_overdue_will(
        &mut self,
        id: &Bytes,
        old: &mut Client,
        effects: &mut Effects,
    ) {
        let is_overdue = will_due(old).is_some_and(|due| due <= self.time_ms);
        let fires = is_overdue && old.session.is_some() && old.will_after_s.is_none();
        if let Some(will) = old.will.take_if(|_| fires) {
            self.fire(id.clone(), *will, None, effects);
        }
    }

    /// A client said goodbye as it was being sent away: it does not return, and nobody is to miss it.
    pub(super) fn drop_put_off(&mut self, id: &Bytes, epoch: u64) {
        let is_it = |client: &Client| client.epoch == epoch && client.will_after_s.is_some();
        if !self.clients.get(id).is_some_and(is_it) {
            return;
        }
        if let Some(mut client) = self.remove(id) {
            (client.will, client.will_after_s) = (None, None);
            self.keep(id.clone(), client);
        }
    }

    pub(super) fn fire(
        &mut self,
        client: Bytes,
        will: Will,
        held: Option<Held>,
        effects: &mut Effects,
    ) {
        self.outbox.fire(FiredWill { client, will, held });
        effects.fired = true;
    }

    /// The delay of a will has passed.
    pub(super) fn fire_due_will(&mut self, id: &Bytes, epoch: u64, effects: &mut Effects) {
        let now = self.time_ms;
        let due = |c: &Client| {
            c.epoch == epoch && !c.is_connected() && will_due(c).is_some_and(|due| due <= now)
        };
        if !self.clients.get(id).is_some_and(due) {
            return;
        }
        let Some(mut client) = self.remove(id) else {
            return;
        };
        client.will_after_s = None;
        if let Some(will) = client.will.take() {
            self.fire(id.clone(), *will, None, effects);
        }
        self.keep(id.clone(), client);
    }

    /// The node that opened a client asks what became of the wills that waited for a former owner.
    pub(super) fn take_wills(&mut self, take: TakeWills, room: &mut usize) -> ReturnedWills {
        let client = self.clients.get(&take.client);
        if client.is_some_and(|client| client.epoch != take.epoch) {
            return ReturnedWills {
                elsewhere: true,
                ..ReturnedWills::default()
            };
        }
        if take.is_over {
            self.outbox.hear_no_more(&take.client);
        }
        self.outbox.returned(&take.client, take.after, room)
    }
}

/// The delay or the end of the session, whichever comes first [MQTT-3.1.3-9] of 5.0; for a client that was sent away the time that it
/// has to return.
pub(super) fn will_due(client: &Client) -> Option<u64> {
    let will = client.will.as_ref()?;
    let since = client.offline_since_ms?;
    let seconds = |seconds: u32| since.saturating_add(u64::from(seconds) * 1000);
    if let Some(after_s) = client.will_after_s {
        return Some(seconds(after_s.max(will.delay_s)));
    }
    let delay = seconds(will.delay_s);
    let end = (client.expiry_s != NEVER_S).then(|| seconds(client.expiry_s));
    Some(end.map_or(delay, |end| end.min(delay)))
}

/// Whether a client that was sent away had its time to return: that does not run while all nodes are down.
pub(super) fn could_return(client: &Client, open_ms: u64) -> bool {
    client
        .will_after_s
        .is_none_or(|after_s| u64::from(after_s) * 1000 <= open_ms)
}
