//! Publishing wills: the leader of a group publishes those of clients that are away. The node that opens a client which is back publishes
//! those that its former connections left, before anything that the client publishes now.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_proto::session_command::Command;
use flotte_proto::{ReturnedWill, ReturnedWills, TakeWills, Will, WillDone, WillKey};
use futures::future::join_all;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::kicks::{Answer, Former};
use super::life::Life;
use super::node::Node;
use crate::group::{FiredWill, UNHEARD_MS};
use crate::handle::{Refused, Wanted, WillPlaced};
use crate::id::GroupId;

/// How long a former owner has to say how its connection ended.
const UNHEARD: Duration = Duration::from_millis(UNHEARD_MS);
/// A former owner that has ended its connection has proposed how; the group is asked again after this, and then less and less often.
const ASK_AGAIN: Duration = Duration::from_millis(5);
const ASK_SELDOM: Duration = Duration::from_millis(100);
/// A will that could not be published, as the meta group did not answer, is tried again after this.
const RETRY: Duration = Duration::from_millis(100);
/// Where it took longer than this to retain a will, the group is asked whether the client is still here. Twice as long with each attempt: a
/// slow disk must not hold it back for ever.
const FRESH: Duration = Duration::from_secs(1);

/// A client that is back, and whose former connections left wills.
pub struct Returned {
    /// This node.
    pub node: Arc<Node>,
    /// The start of it that opened the client.
    pub life: Arc<Life>,
    /// That of the client.
    pub group: GroupId,
    /// Its id.
    pub client: Bytes,
    /// Of its new connection.
    pub epoch: u64,
}

impl Returned {
    /// Publishes the wills, whatever becomes of the new connection. Resolves once they are on their ways.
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
        // The connection may be over by now.
        let _ = routed.send(result);
        let (life, group) = (&self.life, self.group);
        let done = placed.into_iter().map(|(key, placed)| async move {
            if placed.await {
                done(life, group, key).await;
            }
        });
        join_all(done).await;
    }

    /// An error: another node publishes them, or this start of the node is over.
    async fn route_all(
        &self,
        mut wills: ReturnedWills,
        former: Option<Former>,
    ) -> Result<Vec<(u64, WillPlaced)>, Refused> {
        let mut word = Word::of(former);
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

    /// Waits until it is known of each will whether it is to be published.
    async fn heard(
        &self,
        mut wills: ReturnedWills,
        word: &mut Word,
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

    /// An error: the client was opened elsewhere since, or this start of the node is over.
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
            // The client may be elsewhere by now, and have said there that it is back.
            self.ask(false, u64::MAX).await?;
            fresh *= 2;
        }
    }
}

/// What the node of the former connection says of how that one ended.
struct Word {
    former: Option<Former>,
    is_gone: bool,
    until: Instant,
}

impl Word {
    fn of(former: Option<Former>) -> Word {
        Word {
            former,
            is_gone: false,
            until: Instant::now() + UNHEARD,
        }
    }

    /// Waits until the node has ended the connection, is gone, or has had its time.
    async fn listen(&mut self) {
        if let Some(former) = self.former.take() {
            self.is_gone = former.answer(UNHEARD).await == Answer::Gone;
        }
    }

    /// Whether nobody says anything any more.
    fn is_over(&self) -> bool {
        self.is_gone || Instant::now() >= self.until
    }
}

/// A will is placed everywhere. Where that is not committed it is published again under the same key, and dropped where it was seen.
pub(super) async fn done(life: &Life, group: GroupId, key: u64) {
    let done = Command::WillDone(WillDone { key });
    let _ = life.propose_session(group, done).await;
}
