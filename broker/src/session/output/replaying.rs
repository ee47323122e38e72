//! Which retained messages go out by replay, and which live: the output sends none twice.

use flotte_mqtt::session::Delivery;

use super::Output;
use crate::session::meeting::{Form, Replayed};

impl Output {
    /// A subscription is about to be made whose retained messages are to be replayed. Returns since when, for that replay.
    pub fn expect_replay(&mut self) -> u64 {
        self.meeting.get_or_insert_default().begin()
    }

    /// All replays are over. Says whether something was replayed that may still come live.
    pub fn replays_done(&mut self) -> bool {
        self.meeting.as_mut().is_some_and(|meeting| {
            meeting.end();
            meeting.has_replayed()
        })
    }

    /// And nothing of them comes live any more.
    pub fn forget_replays(&mut self) {
        self.meeting = None;
    }

    /// A message retained at this meta index comes live. False = the client has it, or a later one, by replay.
    pub fn comes_live(&mut self, retain_index: u64, topic: &str, form: Option<Form>) -> bool {
        let meeting = self.meeting.as_mut();
        meeting.is_none_or(|meeting| meeting.comes_live(retain_index, topic, form))
    }

    /// Whether a later message of its topic came live since the replay of one that was retained at this index was asked for.
    pub fn is_outdated(&self, index: u64, topic: &str, since: u64) -> bool {
        let meeting = self.meeting.as_ref();
        meeting.is_some_and(|meeting| meeting.came_live(index + 1, topic, since))
    }

    /// Whether one message of a replay is to be put in: neither it nor a later one of its topic came live since that was asked for. Live
    /// copies of it are dropped from now on.
    pub fn is_to_be_replayed(
        &mut self,
        replayed: &Replayed,
        since: u64,
        delivery: &Delivery,
    ) -> bool {
        let Some(meeting) = &mut self.meeting else {
            return true;
        };
        let topic = delivery.message.topic.as_str();
        if meeting.came_live(replayed.index, topic, since) {
            return false;
        }
        let form = Form::new(delivery.qos, &delivery.subscription_ids);
        meeting.is_replayed(replayed, topic, form);
        true
    }
}
