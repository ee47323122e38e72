//! Keeps SUBSCRIBE and UNSUBSCRIBE in order with the publishes of their connection. A request is *held* while it would overtake an
//! earlier publish in a session group, and a SUBSCRIBE also until it has a permit. Reading pauses meanwhile. A later PUBLISH is
//! *deferred* until the request is answered.

use flotte_cluster::clients::publisher::{Groups, Next, PacketSize};
use flotte_cluster::handle::Refused;
use flotte_mqtt::ByteStr;
use flotte_mqtt::packet::{Subscribe, Unsubscribe};
use flotte_mqtt::reason::ReasonCode;
use futures::FutureExt;

use super::Subscriber;
use crate::connection::close::end::reason_of;
use crate::connection::publish::flush_groups;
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
    /// The SUBSCRIBE has its permit.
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
            Ok(permit) => self.subscribe(&subscribe, permit),
            Err(permit) => {
                let permitted = permit.map(|permit| Held::Permitted(subscribe, permit));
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
                let waits = filters
                    .filter_map(|text| router.lanes_open_in(&self.subscriber().parse(text).ok()?));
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
                    jobs.extend(
                        router.take_last_jobs(&self.session, &self.subscriber().parse(text)?),
                    );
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
            Held::Permitted(subscribe, permit) => self.subscribe(&subscribe, permit),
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

    /// Defers the next packet if it must wait for an answer. Returns [`Next::Wait`] if a deferred packet is not complete.
    pub(in crate::connection) fn defer(&mut self) -> Next {
        let Some(requests) = self.requests.as_mut().filter(|all| all.is_changing()) else {
            return Next::Go;
        };
        let size = match self.input.packet_len(&self.decoder) {
            Ok(len) => len.map_or(PacketSize::Unknown, PacketSize::Known),
            Err(_) => PacketSize::Invalid,
        };
        let (deferred, kind) = (&mut requests.deferred, self.input.next_kind());
        let next = deferred.handle_packet(kind, size, self.session.is_durable());
        match next {
            Next::Defer(len) => match self.input.take_bytes(len) {
                Some(packet) => deferred.push(&packet),
                None => return Next::Wait,
            },
            Next::Release => self.input.put_back(deferred.take()),
            Next::Go | Next::Wait => {}
        }
        next
    }

    /// Returns the deferred packets to the input if their wait is over.
    pub(in crate::connection) fn resume_deferred(&mut self) {
        if let Some(requests) = &mut self.requests
            && (!requests.is_changing() || requests.deferred.is_ending())
        {
            self.input.put_back(requests.deferred.take());
        }
    }

    /// Handles the deferred packets of a client that is gone, so that its last messages are not lost. Returns why the connection
    /// ends: a DISCONNECT may follow these packets.
    #[cold]
    pub(in crate::connection) fn finish_deferred(&mut self, end: End) -> End {
        let is_gone = matches!(end, End::Lost | End::Refused(ReasonCode::KeepAliveTimeout));
        let requests = self.requests.as_ref();
        if !is_gone || !requests.is_some_and(|all| all.is_changing() || all.is_behind_flush()) {
            return end;
        }
        self.stop_deferring();
        if self.session.epoch() == self.epoch
            && let Err(end) = self.handle_held(Held::Flushed)
        {
            return end;
        }
        self.process().err().unwrap_or(end)
    }

    pub(in crate::connection) fn stop_deferring(&mut self) {
        if let Some(requests) = &mut self.requests {
            requests.deferred.handle_end();
        }
        self.resume_deferred();
    }

    fn subscribe(&mut self, subscribe: &Subscribe, permit: Permit) -> Result<(), End> {
        let answer = self.subscriber().subscribe(subscribe, permit)?;
        self.requests.get_or_insert_default().push_change(answer);
        Ok(())
    }

    fn unsubscribe(&mut self, unsubscribe: &Unsubscribe) -> Result<(), End> {
        let answer = self.subscriber().unsubscribe(unsubscribe)?;
        self.requests.get_or_insert_default().push_change(answer);
        Ok(())
    }

    fn subscriber(&self) -> Subscriber<'_> {
        Subscriber {
            client: self.client(),
            mountpoint: self.mountpoint(),
            max_qos: self.max_qos,
            is_bridge: self.decoder.is_bridge(),
        }
    }

    /// Takes the unflushed groups that store a change of these filters: the group of a durable session, and those of shared queues.
    fn take_unflushed<'a>(&mut self, filters: impl Iterator<Item = &'a ByteStr>) -> Groups {
        if self.publisher.unflushed().is_empty() || self.is_ending() {
            return Groups::default();
        }
        let cluster = self.worker.shared.cluster();
        let own = self.session.stored().map(|stored| stored.session().group());
        let shared = filters
            .filter_map(|text| self.subscriber().parse(text).ok())
            .filter(|filter| filter.share.is_some())
            .flat_map(|filter| {
                let queue_route = cluster.shares().queue_route(&filter);
                let lane = queue_route
                    .map(|queue_route| queue_route.lanes.group_of(self.session.client.as_bytes()));
                [cluster.group_of(filter.to_string().as_bytes()), lane]
            })
            .flatten();
        let storing = shared.chain(own).collect();
        self.publisher.handle_request(storing)
    }

    /// The last packets of a client that is gone cannot wait.
    fn is_ending(&self) -> bool {
        let requests = self.requests.as_ref();
        requests.is_some_and(|requests| requests.deferred.is_ending())
    }

    fn hold_behind(&mut self, groups: Groups, request: Held) {
        let router = self.worker.shared.router.clone();
        let flushed = flush_groups(groups, router, self.session.client.clone());
        let held = flushed.map(|flushed| flushed.map_or_else(Held::Failed, |()| Held::Flushed));
        self.requests
            .get_or_insert_default()
            .hold_behind(held, request);
    }
}
