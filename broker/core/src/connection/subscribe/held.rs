//! Holds a SUBSCRIBE or UNSUBSCRIBE back while it would overtake an earlier publish in a session group. A SUBSCRIBE also waits
//! for its turn. Reading pauses meanwhile, so later packets keep their order.

use flotte_cluster::handle::Refused;
use flotte_mqtt::ByteStr;
use flotte_mqtt::packet::{Subscribe, Unsubscribe};
use futures::FutureExt;

use crate::connection::close::end::reason_of;
use crate::connection::publish::unflushed::Unflushed;
use crate::connection::{Connection, End};
use crate::router::Permit;

/// A request whose wait is over.
pub(in crate::connection) enum Held {
    /// The earlier publishes are committed.
    Subscribe(Subscribe),
    /// The earlier publishes are committed.
    Unsubscribe(Unsubscribe),
    /// The shared queues have assigned those messages, if they can.
    JobsAssigned(Unsubscribe),
    /// The client has the jobs that it has taken from these shared subscriptions.
    JobsSent(Unsubscribe),
    /// The SUBSCRIBE has its turn.
    Permitted(Subscribe, Permit),
    /// The request that `Requests` keeps behind a flush may proceed.
    Flushed,
    /// A group has not committed the earlier publishes.
    Failed(Refused),
}

impl Connection {
    pub(in crate::connection) fn handle_subscribe(
        &mut self,
        subscribe: Subscribe,
    ) -> Result<(), End> {
        let groups = self.take_unflushed(subscribe.filters.iter().map(|(text, _)| text));
        if !groups.is_empty() {
            self.hold_behind(groups, Held::Subscribe(subscribe));
            return Ok(());
        }
        let permits = self.worker.shared.router.permits();
        match permits.take(subscribe.filters.len()) {
            Ok(turn) => self.subscribe(&subscribe, turn),
            Err(turn) => {
                let permitted = turn.map(|turn| Held::Permitted(subscribe, turn));
                self.requests.get_or_insert_default().hold(permitted);
                Ok(())
            }
        }
    }

    pub(in crate::connection) fn handle_unsubscribe(
        &mut self,
        unsubscribe: Unsubscribe,
    ) -> Result<(), End> {
        let groups = self.take_unflushed(unsubscribe.filters.iter());
        if groups.is_empty() {
            return self.unsubscribe(&unsubscribe);
        }
        self.hold_behind(groups, Held::Unsubscribe(unsubscribe));
        Ok(())
    }

    pub(in crate::connection) fn handle_held(&mut self, held: Held) -> Result<(), End> {
        match held {
            Held::Subscribe(subscribe) => self.handle_subscribe(subscribe),
            Held::Unsubscribe(unsubscribe) => {
                let router = &self.worker.shared.router;
                let filters = unsubscribe.filters.iter();
                let waits =
                    filters.filter_map(|text| router.lanes_open_in(&self.parse(text).ok()?));
                let (wait, request) = (waits.max(), Held::JobsAssigned(unsubscribe));
                let Some(wait) = wait.filter(|_| !self.is_ending()) else {
                    return self.handle_held(request);
                };
                let open = tokio::time::sleep(wait).map(|()| Held::Flushed);
                self.requests
                    .get_or_insert_default()
                    .hold_behind(open, request);
                Ok(())
            }
            Held::JobsAssigned(unsubscribe) => {
                // A shared queue may have assigned the earlier messages to this member, and it ends with its last member.
                let mut jobs = Vec::new();
                for text in &unsubscribe.filters {
                    let router = &self.worker.shared.router;
                    jobs.extend(router.take_last_jobs(&self.session, &self.parse(text)?));
                }
                if jobs.is_empty() || self.is_ending() {
                    return self.unsubscribe(&unsubscribe);
                }
                let sent = futures::future::join_all(jobs).map(|_| Held::Flushed);
                self.requests
                    .get_or_insert_default()
                    .hold_behind(sent, Held::JobsSent(unsubscribe));
                Ok(())
            }
            Held::JobsSent(unsubscribe) => self.unsubscribe(&unsubscribe),
            Held::Permitted(subscribe, turn) => self.subscribe(&subscribe, turn),
            Held::Flushed => {
                let request = self
                    .requests
                    .as_mut()
                    .and_then(|all| all.take_behind_flush());
                request.map_or(Ok(()), |request| self.handle_held(*request))
            }
            Held::Failed(refused) => Err(End::Refused(reason_of(refused))),
        }
    }

    /// Takes the unflushed groups that store a change of these filters: the group of a durable session, and those of shared queues.
    fn take_unflushed<'a>(&mut self, filters: impl Iterator<Item = &'a ByteStr>) -> Unflushed {
        let mut all = self.unflushed();
        if all.is_empty() || self.is_ending() {
            return Unflushed::default();
        }
        let cluster = self.worker.shared.cluster();
        let own = self.session.stored().map(|stored| stored.session().group());
        let shared = filters
            .filter_map(|text| self.parse(text).ok())
            .filter(|filter| filter.share.is_some())
            .flat_map(|filter| {
                let queue_route = cluster.queue_route(&filter);
                let lane = queue_route
                    .map(|queue_route| queue_route.lanes.group_of(self.session.client.as_bytes()));
                [cluster.group_of(filter.to_string().as_bytes()), lane]
            })
            .flatten();
        let taken = all.take(shared.chain(own));
        self.rare.get_or_insert_default().unflushed = all;
        taken
    }

    /// The last packets of a client that is gone cannot wait.
    fn is_ending(&self) -> bool {
        let requests = self.requests.as_ref();
        requests.is_some_and(|requests| requests.deferred.is_ending)
    }

    fn hold_behind(&mut self, groups: Unflushed, request: Held) {
        let router = self.worker.shared.router.clone();
        let flushed = groups.flush(router, self.session.client.clone());
        let held = flushed.map(|flushed| flushed.map_or_else(Held::Failed, |()| Held::Flushed));
        self.requests
            .get_or_insert_default()
            .hold_behind(held, request);
    }
}
