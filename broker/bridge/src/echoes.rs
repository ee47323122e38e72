//! Recognises this cluster's own retained messages among those that a 3.x broker sends after each SUBSCRIBE. They have lost their
//! marks on the way. Taken in again, they would reach subscribers twice, and would count as messages of the remote broker.

use std::time::Duration;

use flotte_core::state::Shared;
use flotte_mqtt::ByteStr;
use flotte_mqtt::packet::Publish;
use flotte_mqtt::topic::{TopicFilter, TopicName};
use hashbrown::HashSet;
use tokio::time::Instant;

use super::translation::Route;

/// The broker has sent all retained messages if no new topic has come for this long. Later ones are live messages.
const REPLAY_GAP: Duration = Duration::from_secs(5);
/// On a busy broker, new topics never stop coming.
const REPLAY_MAX: Duration = Duration::from_secs(60);

pub struct Echoes<'a> {
    shared: &'a Shared,
    outward: &'a [Route],
    /// The client under whose id the bridge publishes here.
    own_id: String,
    /// The end of the replay. `None` if there is none. It never moves beyond `latest`.
    until: Option<Instant>,
    latest: Instant,
    /// The topics of the replay. A second message on such a topic is a live one.
    seen: HashSet<ByteStr, foldhash::fast::RandomState>,
}

impl<'a> Echoes<'a> {
    pub fn new(shared: &'a Shared, outward: &'a [Route], own_id: String) -> Self {
        Echoes {
            shared,
            outward,
            own_id,
            until: None,
            latest: Instant::now(),
            seen: HashSet::default(),
        }
    }

    /// The broker is about to send retained messages. It may do that before its SUBACK, or after it.
    pub fn expect(&mut self) {
        let now = Instant::now();
        (self.until, self.latest) = (Some(now + REPLAY_GAP), now + REPLAY_MAX);
    }

    /// `message` has its local topic.
    pub fn is_echo(&mut self, message: &Publish) -> bool {
        if self
            .until
            .take_if(|until| Instant::now() > *until)
            .is_some()
        {
            self.seen = HashSet::default();
        }
        if self.until.is_none() || !message.retain || self.seen.contains(&message.topic) {
            return false;
        }
        self.seen.insert(message.topic.compact());
        self.until = Some(self.latest.min(Instant::now() + REPLAY_GAP));
        let goes_out = |topic: TopicName| {
            self.outward
                .iter()
                .any(|route| route.filter.matches(&topic))
        };
        let mut is_ours = false;
        if TopicName::parse(message.topic.clone()).is_ok_and(goes_out)
            && let Ok(filter) = TopicFilter::parse(message.topic.clone())
        {
            self.shared
                .cluster()
                .retained()
                .page(&filter, None, 1, &mut |retained, _| {
                    is_ours = retained.payload() == message.payload
                        && retained.publisher() != self.own_id.as_bytes();
                });
        }
        is_ours
    }
}
