//! A node's side of its lease: where renewals go, and when an answer takes effect. Pure: times are arguments.

use std::collections::VecDeque;
use std::time::Duration;

use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_proto::renew_response::Result as Response;
use flotte_proto::{Lease, RenewRequest, RenewResponse};

/// The maximum number of renewals in flight.
const IN_FLIGHT_MAX: usize = 16;
/// Maximum number of answered renewals that wait for their index to be applied.
const PENDING_MAX: usize = 64;

/// What the runtime must do with the answer to a renewal.
#[derive(Debug, PartialEq)]
pub enum Renewed {
    /// Pass the lease to the barrier and to the kicks.
    Granted(Lease),
    /// End this incarnation.
    Down,
    Nothing,
}

/// Turns answers to renewals into the deadline until which one incarnation may serve.
///
/// The lease starts when the renewal was *sent*, and takes effect once the node has applied the answer's index. Each `is_up`
/// asks the local replica whether this incarnation is Up.
#[derive(Debug, Default)]
pub struct Renewer {
    me: NodeRef,
    lease_ns: u64,
    /// Answered, not yet applied: (read index, deadline), oldest first.
    waiting: VecDeque<(u64, u64)>,
    in_flight: usize,
    /// The leader named in an earlier response.
    hint: Option<NodeId>,
    /// How often to call [`Self::poll_request`].
    pub tick: Duration,
}

impl Renewer {
    /// `down_after` is T; the lease is 0.75 T.
    pub fn new(me: NodeRef, down_after: Duration) -> Self {
        let down_after_ns = u64::try_from(down_after.as_nanos()).unwrap_or(u64::MAX);
        Renewer {
            me,
            lease_ns: down_after_ns / 4 * 3,
            tick: down_after / 8,
            ..Renewer::default()
        }
    }

    /// Returns a renewal and the node to send it to. Report the end of the call, after T at most, to [`Self::handle_response`].
    pub fn poll_request(
        &mut self,
        leader: Option<NodeId>,
        applied: u64,
        unreached: &[NodeId],
    ) -> Option<(NodeId, RenewRequest)> {
        let has_capacity = self.in_flight < IN_FLIGHT_MAX;
        let to = leader.or(self.hint).filter(|_| has_capacity)?;
        self.in_flight += 1;
        let request = RenewRequest {
            node_id: self.me.node.0,
            incarnation: self.me.incarnation,
            applied,
            unreachable: unreached.iter().map(|id| id.0).collect(),
            ..RenewRequest::default()
        };
        Some((to, request))
    }

    /// Handles the end of the call that began at `sent_ns`.
    pub fn handle_response(
        &mut self,
        sent_ns: u64,
        response: Option<RenewResponse>,
        is_up: impl FnOnce() -> bool,
    ) -> Renewed {
        self.in_flight -= 1;
        self.hint = match response.and_then(|response| response.result) {
            Some(Response::Lease(lease)) => {
                if self.waiting.len() >= PENDING_MAX {
                    self.waiting.pop_front();
                }
                let deadline = sent_ns + self.lease_ns;
                self.waiting.push_back((lease.read_index, deadline));
                return Renewed::Granted(lease);
            }
            // A leader also answers Down if it has not applied our Up yet.
            Some(Response::Down(_)) if !is_up() => return Renewed::Down,
            Some(Response::Down(_) | Response::NotLeader(0)) | None => None,
            Some(Response::NotLeader(leader)) => Some(NodeId(leader)),
        };
        Renewed::Nothing
    }

    /// Returns the latest deadline that takes effect now. Call it after each response and whenever `applied` rises.
    pub fn poll_deadline(&mut self, applied: u64, is_up: impl FnOnce() -> bool) -> Option<u64> {
        let ready = self.waiting.iter().filter(|(read, _)| *read <= applied);
        let deadline = ready.map(|(_, deadline)| *deadline).max();
        self.waiting.retain(|(read, _)| *read > applied);
        deadline.filter(|_| is_up())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn renewer() -> Renewer {
        Renewer::new(NodeRef::new(1, 1), Duration::from_nanos(2_000))
    }

    fn renew(renewer: &mut Renewer, sent_ns: u64, response: Response, is_up: bool) -> Renewed {
        assert!(renewer.poll_request(Some(NodeId(2)), 0, &[]).is_some());
        let result = Some(response);
        renewer.handle_response(sent_ns, Some(RenewResponse { result }), || is_up)
    }

    fn lease(read_index: u64) -> Response {
        Response::Lease(Lease {
            read_index,
            ..Lease::default()
        })
    }

    #[test]
    fn a_lease_counts_from_the_request_once_its_index_is_applied() {
        let mut renewer = renewer();
        renew(&mut renewer, 100, lease(10), true);
        renew(&mut renewer, 200, lease(12), true);
        assert_eq!(renewer.poll_deadline(9, || true), None);
        assert_eq!(renewer.poll_deadline(11, || true), Some(1_600));
        assert_eq!(renewer.poll_deadline(12, || true), Some(1_700));
        assert_eq!(renewer.poll_deadline(13, || true), None);
    }

    #[test]
    fn the_local_replica_decides_whether_the_incarnation_is_down() {
        let mut renewer = renewer();
        renew(&mut renewer, 100, lease(10), true);
        assert_eq!(renewer.poll_deadline(11, || false), None);
        let down = || Response::Down(true);
        assert_eq!(renew(&mut renewer, 0, down(), true), Renewed::Nothing);
        assert_eq!(renew(&mut renewer, 0, down(), false), Renewed::Down);
    }

    #[test]
    fn a_leader_hint_is_used_until_a_call_fails() {
        let mut renewer = renewer();
        renew(&mut renewer, 0, Response::NotLeader(3), true);
        let to = renewer.poll_request(None, 0, &[]).map(|(to, _)| to);
        assert_eq!(to, Some(NodeId(3)));
        renewer.handle_response(0, None, || true);
        assert_eq!(renewer.poll_request(None, 0, &[]), None);
    }
}
