//! Publishes the wills of a reconnected client's previous connections, before any new publish of that client. The client's new
//! node does this. The wills of offline clients are published by the group's leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_proto::session_command::Command;
use flotte_proto::{ReturnedWill, ReturnedWills, TakeWills, Will, WillDone, WillKey};
use futures::future::join_all;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::incarnation::Life;
use super::kicks::{Answer, Former};
use super::node::Node;
use crate::group::{FiredWill, UNHEARD_MS};
use crate::id::GroupId;
use crate::port::{Refused, Wanted, WillPlaced};

/// How long the previous owner may take to report how its connection ended.
const UNHEARD: Duration = Duration::from_millis(UNHEARD_MS);
/// The initial and maximum delay between polls of the group for the Close that the previous owner has proposed.
const ASK_AGAIN: Duration = Duration::from_millis(5);
const ASK_SELDOM: Duration = Duration::from_millis(100);
/// The retry delay if a will could not be published because the meta group did not answer.
const RETRY: Duration = Duration::from_millis(100);
/// If retaining a will takes longer than this, the node asks the group whether it still owns the client. The limit doubles with
/// each attempt, so that a slow disk cannot block the will forever.
const FRESH: Duration = Duration::from_secs(1);

/// A reconnected client whose previous connections left wills.
pub struct Returned {
    /// This node.
    pub node: Arc<Node>,
    /// The incarnation that opened the client.
    pub life: Arc<Life>,
    /// The client's session group.
    pub group: GroupId,
    /// The client id.
    pub client: Bytes,
    /// The epoch of the new connection.
    pub epoch: u64,
}

impl Returned {
    /// Publishes the wills, even if the new connection closes. Resolves once they are routed.
    pub fn publish(
        self,
        wills: ReturnedWills,
        former: Option<Former>,
    ) -> oneshot::Receiver<Result<(), Refused>> {
        let (routed, all_routed) = oneshot::channel();
        let shutdown = self.life.shutdown.clone();
        self.life.kicks.runtime().clone().spawn(async move {
            shutdown
                .run_until_cancelled(self.run(wills, former, routed))
                .await;
        });
        all_routed
    }

    async fn run(
        self,
        wills: ReturnedWills,
        former: Option<Former>,
        routed: oneshot::Sender<Result<(), Refused>>,
    ) {
        let (placed, result) = match self.route_all(wills, former).await {
            Ok(placed) => (placed, Ok(())),
            Err(refused) => (Vec::new(), Err(refused)),
        };
        // The connection may have closed by now.
        let _ = routed.send(result);
        let (life, group) = (&self.life, self.group);
        let done = placed.into_iter().map(|(key, placed)| async move {
            if placed.await {
                done(life, group, key).await;
            }
        });
        join_all(done).await;
    }

    /// Routes all wills. Fails if another node has taken them over, or if this incarnation has ended.
    async fn route_all(
        &self,
        mut wills: ReturnedWills,
        former: Option<Former>,
    ) -> Result<Vec<(u64, WillPlaced)>, Refused> {
        let mut word = CloseReport::of(former);
        let (mut placed, mut last) = (Vec::new(), 0);
        loop {
            let page = self.heard(wills, &mut word, last).await?;
            let floor = page.floor;
            for ReturnedWill { key, will, .. } in page.wills {
                let group = self.group.0;
                let will_key = WillKey { group, key, floor };
                let will = will.ok_or(Refused::NotServing)?;
                placed.push((key, self.route(will, will_key).await?));
                last = key;
            }
            if !page.more {
                return Ok(placed);
            }
            wills = self.ask(word.is_over(), last).await?;
        }
    }

    /// Waits until the group has decided for each will whether it must be published.
    async fn heard(
        &self,
        mut wills: ReturnedWills,
        word: &mut CloseReport,
        after: u64,
    ) -> Result<ReturnedWills, Refused> {
        let mut pause = Duration::ZERO;
        while wills.wills.iter().any(|will| will.waits) {
            word.listen().await;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).clamp(ASK_AGAIN, ASK_SELDOM);
            wills = self.ask(word.is_over(), after).await?;
        }
        Ok(wills)
    }

    /// Fetches the next wills. Fails if the client has connected elsewhere, or if this incarnation has ended.
    async fn ask(&self, is_over: bool, after: u64) -> Result<ReturnedWills, Refused> {
        let take = TakeWills {
            client: self.client.clone(),
            epoch: self.epoch,
            is_over,
            after,
        };
        let reply = self
            .life
            .propose_session(self.group, Command::TakeWills(take));
        let (_, wills) = reply.await?;
        let wills = ReturnedWills::decode(wills).map_err(|_| Refused::NotServing)?;
        (!wills.elsewhere)
            .then_some(wills)
            .ok_or(Refused::Overtaken)
    }

    async fn route(&self, will: Will, key: WillKey) -> Result<WillPlaced, Refused> {
        let fired = FiredWill {
            client: self.client.clone(),
            will,
            held: None,
        };
        let mut fresh = FRESH;
        loop {
            let began = Instant::now();
            let wanted: Wanted = Box::new(move || began.elapsed() < fresh);
            let routed = self.node.local().publish_will(fired.clone(), key, wanted);
            if let Some(placed) = routed.await {
                return Ok(placed);
            }
            tokio::time::sleep(RETRY).await;
            // The client may have moved to another node and published its online status there.
            self.ask(false, u64::MAX).await?;
            fresh *= 2;
        }
    }
}

/// The wait for the previous owner's report of how its connection ended.
struct CloseReport {
    former: Option<Former>,
    is_gone: bool,
    until: Instant,
}

impl CloseReport {
    fn of(former: Option<Former>) -> CloseReport {
        CloseReport {
            former,
            is_gone: false,
            until: Instant::now() + UNHEARD,
        }
    }

    /// Waits until the previous owner has closed the connection, is gone, or has timed out.
    async fn listen(&mut self) {
        if let Some(former) = self.former.take() {
            self.is_gone = former.answer(UNHEARD).await == Answer::Gone;
        }
    }

    /// Tells whether a report can no longer be expected.
    fn is_over(&self) -> bool {
        self.is_gone || Instant::now() >= self.until
    }
}

/// Commits that a will is placed. Without this commit the will is published again, and nodes drop duplicates by its key.
pub(super) async fn done(life: &Life, group: GroupId, key: u64) {
    let done = Command::WillDone(WillDone { key });
    let _ = life.propose_session(group, done).await;
}
