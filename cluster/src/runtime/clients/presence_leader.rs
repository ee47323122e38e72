//! Runs the [`Rounds`] of a session group's leader, which publish its presence events.

use std::time::{Duration, Instant};

use flotte_cluster_process::tick;
use flotte_cluster_steps::duties::presence::Rounds;
use flotte_proto::session_command::Command;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{sleep, sleep_until};

use super::session_leader::GroupLeader;

/// How often a leader with events looks whether it has its lease again.
const RETRY: Duration = Duration::from_millis(100);

impl GroupLeader {
    pub async fn run_presence(self) {
        let (machine, mut status) = (&self.replica.machine, self.replica.group.watch());
        while status.wait_for(|now| self.is_elected(now)).await.is_ok() {
            if machine.read().presence().oldest().is_none() {
                machine.presence_added().await;
            } else {
                self.publish_presence().await;
                sleep(RETRY).await;
            }
        }
    }

    /// Returns when this node no longer serves as the leader.
    async fn publish_presence(&self) {
        let machine = &self.replica.machine;
        let next_tick = |now: Instant| tick::at_or_after(now.into()).into_std();
        let mut rounds = Rounds::new(self.group, machine.read().presence(), next_tick);
        let mut in_flight = FuturesUnordered::new();
        loop {
            let now = Instant::now();
            if let Some(done) = rounds.poll_commit(now) {
                self.incarnation.proposers.session_then(
                    self.group,
                    Command::PresenceDone(done),
                    drop,
                );
            }
            let (round, due_at, is_behind) = {
                let state = machine.read();
                let events = state.presence();
                (
                    rounds.poll_round(events, now),
                    rounds.due_at(events, now),
                    rounds.is_behind(events),
                )
            };
            // Check the lease after reading. This node then knows all subscriptions that are older than the events.
            if !self.serves() {
                return;
            }
            if let Some(mut round) = round {
                for event in round.clients.iter_mut().flatten() {
                    event.time_ms = machine.time().date_ms(event.time_ms);
                }
                let end = round.end;
                let Some(routed) = self.node.local.publish_presence(round).await else {
                    return;
                };
                for (receiver, enqueued) in routed {
                    rounds.handle_routed(receiver);
                    in_flight.push(enqueued.map(move |is_done| (receiver, end, is_done)));
                }
            }
            tokio::select! {
                () = machine.presence_added(), if !is_behind => {}
                Some(()) = OptionFuture::from(due_at.map(|at| sleep_until(at.into()))) => {}
                Some((receiver, end, is_done)) = in_flight.next() => {
                    // When an incarnation ends, its links close, and the wait ends although events may not be enqueued.
                    if !is_done || self.node.incarnation().is_none_or(|now| now.me != self.incarnation.me) {
                        return;
                    }
                    rounds.handle_enqueued(receiver, end, Instant::now());
                }
            }
        }
    }
}
