//! Measures one link: bytes, and the time from a frame to its acknowledgement. One frame at a time is timed.

use std::time::{Duration, Instant};

use flotte_proto::LinkFrame;
use metrics::{Counter, Histogram, counter, histogram};
use parking_lot::Mutex;

use super::bytes_of;
use crate::id::NodeId;

/// A link is quick if its round trip takes less than this.
const QUICK: Duration = Duration::from_micros(500);

/// Metrics of the link to one node.
pub struct Meter {
    sent_bytes: Counter,
    rtt_seconds: Histogram,
    timing: Mutex<Timing>,
}

#[derive(Default)]
struct Timing {
    /// The last sequence of the frame that is timed, and when it was sent.
    timed: Option<(u64, Instant)>,
    /// The previous round trip was [`QUICK`].
    was_quick: bool,
}

impl Meter {
    /// Measures the link to a node.
    pub fn new(to: NodeId) -> Meter {
        Meter {
            sent_bytes: bytes_total(to, "out"),
            rtt_seconds: histogram!("flotte_link_rtt_seconds", "peer" => to.to_string()),
            timing: Mutex::default(),
        }
    }

    /// Records a sent frame.
    pub fn sent(&self, frame: &LinkFrame) {
        self.sent_bytes.increment(bytes_of(frame));
        // QoS 0 has no sequence and no acknowledgement.
        let last = frame
            .messages
            .iter()
            .rev()
            .find(|message| message.sequence > 0);
        if let Some(last) = last {
            self.timing
                .lock()
                .timed
                .get_or_insert_with(|| (last.sequence, Instant::now()));
        }
    }

    /// Records that all messages up to `acked` are acknowledged.
    pub fn acknowledged(&self, acked: u64) {
        let mut timing = self.timing.lock();
        if let Some((_, since)) = timing.timed.take_if(|(last, _)| *last <= acked) {
            let round_trip = since.elapsed();
            timing.was_quick = round_trip < QUICK;
            drop(timing);
            self.rtt_seconds.record(round_trip);
        }
    }

    /// Tells whether an acknowledgement is under way and should arrive within [`QUICK`].
    pub fn expects_reply(&self, now: Instant) -> bool {
        let timing = self.timing.lock();
        timing.was_quick && timing.timed.is_some_and(|(_, since)| now < since + QUICK)
    }

    /// Stops timing after a disconnect, because a resent frame would distort the round-trip time.
    pub fn disconnected(&self) {
        *self.timing.lock() = Timing::default();
    }
}

/// The counter for message bytes received from a node.
pub fn received_bytes(from: NodeId) -> Counter {
    bytes_total(from, "in")
}

fn bytes_total(peer: NodeId, direction: &'static str) -> Counter {
    counter!("flotte_link_bytes_total", "peer" => peer.to_string(), "direction" => direction)
}

#[cfg(test)]
mod tests {
    use flotte_proto::Forward;

    use super::*;

    fn frame(sequences: &[u64]) -> LinkFrame {
        let message = |sequence: &u64| Forward {
            sequence: *sequence,
            ..Forward::default()
        };
        LinkFrame {
            messages: sequences.iter().map(message).collect(),
            ..LinkFrame::default()
        }
    }

    #[test]
    fn a_reply_is_expected_only_for_a_recent_frame_on_a_quick_link() {
        let (meter, now) = (Meter::new(NodeId(1)), Instant::now());
        meter.sent(&frame(&[1]));
        assert!(!meter.expects_reply(now), "no round trip is known");
        meter.timing.lock().was_quick = true;
        assert!(meter.expects_reply(now));
        assert!(!meter.expects_reply(Instant::now() + QUICK), "it is late");
        meter.acknowledged(1);
        meter.sent(&frame(&[0]));
        assert!(!meter.expects_reply(now), "nothing will wake the link");
    }

    #[test]
    fn one_frame_is_timed_until_all_of_it_is_acknowledged() {
        let meter = Meter::new(NodeId(1));
        meter.sent(&frame(&[0]));
        assert!(
            meter.timing.lock().timed.is_none(),
            "nothing comes back for it"
        );
        meter.sent(&frame(&[1, 2, 0]));
        meter.sent(&frame(&[3]));
        meter.acknowledged(1);
        assert!(meter.timing.lock().timed.is_some_and(|(last, _)| last == 2));
        meter.acknowledged(2);
        assert!(meter.timing.lock().timed.is_none());
        meter.sent(&frame(&[4]));
        meter.disconnected();
        assert!(meter.timing.lock().timed.is_none());
    }
}
