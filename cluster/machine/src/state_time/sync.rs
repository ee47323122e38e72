//! How a replica obtains its group's time, as steps without IO. A follower asks the leader. A leader asks all other replicas.

use std::time::{Duration, Instant};

use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::replica::{GroupStatus, Role};
use flotte_proto::TimeResponse;

use super::Stamp;
use super::survey::{Survey, TimeReply, Verdict};

/// The retry delay if a node did not answer, or if the leader does not carry the time yet.
const RETRY: Duration = Duration::from_millis(50);
pub const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// An input of [`TimeSync::handle`].
#[derive(Debug)]
pub enum Event {
    Start,
    /// Tells whether [`Order::CatchUp`] has succeeded.
    CaughtUp(bool),
    Answer(NodeId, Option<TimeResponse>),
    Retry(NodeId),
    Applied(Stamp),
    Deadline,
}

/// An action for the runtime.
pub enum Order {
    /// Run a ReadIndex, wait until its index is applied, and report [`Event::CaughtUp`].
    CatchUp,
    /// Ask a node for the time, and report [`Event::Answer`].
    Ask(NodeId),
    /// Report the event after a delay.
    After(Duration, Event),
    /// Report the event once the local replica has applied an index.
    WhenApplied(u64, Event),
    /// Carry this time. The attempt is complete.
    Carry(Stamp),
    /// Like `Carry`, but the time comes from wall clocks because no replica carried it. Names the nodes that did not answer.
    Jump(Stamp, Vec<NodeId>),
}

/// One attempt, under one leader. Drop it together with its pending orders when it is outdated.
pub struct TimeSync {
    me: NodeId,
    status: GroupStatus,
    /// How long to wait for a silent node that might carry the time. After that, the node counts as down.
    silent_max: Duration,
    survey: Option<Survey>,
}

impl TimeSync {
    pub fn new(me: NodeId, status: GroupStatus, silent_max: Duration) -> Self {
        TimeSync {
            me,
            status,
            silent_max,
            survey: None,
        }
    }

    pub fn is_outdated(&self, now: &GroupStatus) -> bool {
        (now.term, now.role, now.leader) != (self.status.term, self.status.role, self.status.leader)
    }

    pub fn handle(&mut self, event: Event, wall_ms: u64, now: Instant) -> Vec<Order> {
        let mut orders = match (event, &mut self.survey) {
            (Event::Start, _) => match (self.status.role, self.status.leader) {
                (Role::Stopped, _) | (_, None) => Vec::new(),
                (Role::Leader, _) => vec![Order::CatchUp],
                (_, Some(leader)) => vec![Order::Ask(leader)],
            },
            (Event::CaughtUp(false), _) => vec![Order::After(RETRY, Event::Start)],
            (Event::CaughtUp(true), _) => self.start_survey(Stamp::of_ms(wall_ms, now), now),
            (Event::Answer(from, Some(answer)), Some(survey)) => {
                let reported = TimeReply {
                    carried_ms: (answer.time_ms > 0).then_some(answer.time_ms),
                    wall_ms: answer.wall_ms,
                };
                survey.handle_reply(from, reported, now);
                Vec::new()
            }
            // Wait for the leader's applied index, so that all entries applied later are newer.
            (Event::Answer(_, Some(answer)), None) if answer.time_ms > 0 => {
                let stamp = Stamp::of_ms(answer.time_ms, now);
                vec![Order::WhenApplied(answer.applied, Event::Applied(stamp))]
            }
            (Event::Answer(from, _), _) => vec![Order::After(RETRY, Event::Retry(from))],
            (Event::Retry(node), _) => vec![Order::Ask(node)],
            (Event::Applied(stamp), _) => vec![Order::Carry(stamp)],
            (Event::Deadline, _) => Vec::new(),
        };
        if let Some(survey) = &self.survey {
            orders.extend(survey.verdict(now).map(|verdict| match verdict {
                Verdict::Carried(stamp) => Order::Carry(stamp),
                Verdict::Jump(stamp) => Order::Jump(stamp, survey.silent().collect()),
            }));
        }
        orders
    }

    fn start_survey(&mut self, wall: Stamp, now: Instant) -> Vec<Order> {
        let (voters, learners) = (self.status.voters.to_vec(), self.status.learners.to_vec());
        let survey = Survey::new(self.me, wall, voters, learners, now + self.silent_max);
        let deadline = Order::After(self.silent_max, Event::Deadline);
        let silent = self.survey.insert(survey).silent();
        silent.map(Order::Ask).chain([deadline]).collect()
    }
}
