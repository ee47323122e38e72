//! Finds the message at which the target closes each connection. Such a message would block all later ones. It does no IO.
//!
//! A broken network and a failing broker close connections, too, and must not cost a message. So messages first go one at a time,
//! until the *suspect* is known. A DISCONNECT that blames it twice is proof. A hang-up says nothing, so the target must also take a
//! later message, the *witness*, and then hang up at the suspect again.
//!
//! ```text
//!   Alone -- three hang-ups --> NeedsWitness -- witness taken --> Witnessed -- two hang-ups --> dropped
//!                                  |     ^
//!     hang-up at it, or a pause    v     | hang-up
//!                                   Again
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use flotte_mqtt::packet::Publish;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{ByteStr, PacketId};
use tokio::time::Instant;

/// The weight of a hang-up at a message that was the only traffic. One beside other traffic weighs 1.
const CLEAR: u32 = 8;
/// The pauses of a suspect that has no witness.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// An end of a connection that a message may have caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// A DISCONNECT whose reason is about a packet.
    Blaming(ReasonCode),
    /// No reason, or one that says little.
    HangUp,
}

impl End {
    /// Returns `None` for a reason that no message causes, such as a shutdown.
    pub fn of(reason: ReasonCode) -> Option<End> {
        match reason as u8 {
            // Malformed, protocol error, not authorized, topic name, too large, payload format, retain, QoS.
            0x81 | 0x82 | 0x87 | 0x90 | 0x95 | 0x99 | 0x9A | 0x9B => Some(End::Blaming(reason)),
            // Normal, unspecified, implementation specific, quota.
            0x00 | 0x80 | 0x83 | 0x97 => Some(End::HangUp),
            _ => None,
        }
    }
}

/// What the target had not answered when the connection ended.
#[derive(Debug)]
pub struct Unanswered {
    pub ids: Vec<PacketId>,
    /// The target has answered other messages on this connection.
    pub has_progress: bool,
    /// Nothing else was sent or received after the message, and the connection was known to work before it.
    pub is_clear: bool,
}

/// The state of the search. It passes from one relay to the next.
#[derive(Debug, Default)]
pub struct Search {
    /// This many more messages go one at a time.
    left: usize,
    suspect: Option<Suspect>,
    /// The oldest message, if it was the last to be sent alone.
    oldest: Option<(PacketId, ByteStr)>,
}

#[derive(Debug)]
struct Suspect {
    id: PacketId,
    stage: Stage,
    /// The sum of the hang-ups in this stage.
    weight: u32,
    /// A DISCONNECT has blamed it once. A QoS 0 message may have caused that one.
    is_blamed: bool,
    /// Witnesses at which the target has hung up, too.
    failed: BTreeSet<PacketId>,
    pause: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Alone,
    /// The time is that of the next try of the suspect, if no witness comes.
    NeedsWitness(Option<Instant>),
    Again,
    Witnessed,
}

impl Search {
    pub fn is_on(&self) -> bool {
        self.left > 0 || self.suspect.is_some()
    }

    pub fn has_suspect(&self) -> bool {
        self.suspect.is_some()
    }

    /// The topic of the suspect.
    pub fn topic(&self) -> Option<&ByteStr> {
        let (_, topic) = self.oldest.as_ref().filter(|_| self.has_suspect())?;
        Some(topic)
    }

    /// Whether the next connection will bring the search a step further. Otherwise the target may refuse everything.
    pub fn is_advancing(&self) -> bool {
        self.is_on()
            && self
                .suspect
                .as_ref()
                .is_none_or(|suspect| suspect.failed.is_empty() && suspect.stage != Stage::Again)
    }

    /// The position of the message that goes next, alone. `None` means to wait.
    pub fn choose<'a>(&mut self, waiting: impl Iterator<Item = &'a Publish>) -> Option<usize> {
        let mut waiting = waiting
            .enumerate()
            .filter_map(|(at, one)| Some((at, one.packet_id?, &one.topic)));
        let (_, first, first_topic) = waiting.next()?;
        self.suspect.take_if(|suspect| suspect.id != first);
        self.oldest = Some((first, first_topic.compact()));
        let Some(Suspect {
            stage: Stage::NeedsWitness(_),
            failed,
            ..
        }) = &self.suspect
        else {
            return Some(0);
        };
        // The oldest message of another topic overtakes none of its own. Refused topics come in runs, so the last one is best.
        let (mut topics, mut of_other_topic, mut next) =
            (BTreeSet::from([first_topic]), None, None);
        for (at, id, topic) in waiting {
            let is_oldest = topics.insert(topic);
            if !failed.contains(&id) {
                next = next.or(Some(at));
                of_other_topic = is_oldest.then_some(at).or(of_other_topic);
            }
        }
        of_other_topic.or(next)
    }

    /// The target has answered a message.
    pub fn handle_answer(&mut self, id: PacketId) {
        self.left = self.left.saturating_sub(1);
        self.suspect.take_if(|suspect| suspect.id == id);
        if let Some(suspect) = &mut self.suspect {
            (suspect.stage, suspect.weight) = (Stage::Witnessed, 0);
            suspect.failed.clear();
        }
    }

    /// Call it while [`Search::choose`] finds no witness.
    pub fn handle_idle(&mut self, now: Instant) {
        let Some(suspect) = &mut self.suspect else {
            return;
        };
        match suspect.stage {
            Stage::NeedsWitness(None) => {
                suspect.stage = Stage::NeedsWitness(Some(now + suspect.pause))
            }
            Stage::NeedsWitness(Some(due)) if now >= due => {
                (suspect.stage, suspect.pause) = (Stage::Again, PAUSE_MAX.min(2 * suspect.pause));
                suspect.failed.clear();
            }
            _ => {}
        }
    }

    /// Returns the message that must be dropped, if this end has completed the proof.
    pub fn handle_end(&mut self, end: End, unanswered: &Unanswered) -> Option<PacketId> {
        // A network that breaks now and then must not slow all messages down.
        if end == End::HangUp && unanswered.has_progress && !self.is_on() {
            return None;
        }
        self.left = self.left.max(unanswered.ids.len());
        let [id] = unanswered.ids[..] else {
            return None;
        };
        let suspect = self.suspect.get_or_insert_with(|| Suspect::new(id));
        if suspect.id != id {
            suspect.failed.insert(id);
            suspect.stage = Stage::Again;
            return None;
        }
        suspect.weight += if unanswered.is_clear { CLEAR } else { 1 };
        let is_proven = match (end, suspect.stage) {
            (End::Blaming(_), _) => std::mem::replace(&mut suspect.is_blamed, true),
            (End::HangUp, Stage::Witnessed) => suspect.weight >= 2 * CLEAR,
            (End::HangUp, Stage::Alone) if suspect.weight < 3 * CLEAR => false,
            (End::HangUp, _) => {
                suspect.stage = Stage::NeedsWitness(None);
                false
            }
        };
        is_proven.then_some(id)
    }
}

impl Suspect {
    fn new(id: PacketId) -> Self {
        Suspect {
            id,
            stage: Stage::Alone,
            weight: 0,
            is_blamed: false,
            failed: BTreeSet::new(),
            pause: PAUSE_MIN,
        }
    }
}
