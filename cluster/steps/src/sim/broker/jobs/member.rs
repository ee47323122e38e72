//! A node's side of a member of a share: it joins, sends what the queue assigns, reports the outcomes, and leaves.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use flotte_cluster_state::group::Shares;
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::lanes::Lanes;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::session::{IdBlock, InflightGuard, SharedCopy};
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_mqtt::{PacketId, QoS};
use flotte_proto::session_command::Command;
use flotte_proto::{Fate, JoinShare, JoinShareReply, LaneWish, LeaveShare};
use parking_lot::Mutex;
use prost::Message as _;

use super::session::{PAGE, Session, delivery_of};
use super::{FILTERS, WINDOW, group_count, home_of, job_of, limits, subscription};
use crate::clients::acks::{GATHER_SHARED, QueueKey};
use crate::clients::intake::{Job, LaneTerms, REVIEW_MS, Report, Way, Window};
use crate::clients::member::{NOT_JOINED, ShareTerms, is_urgent, join_of_lanes, page};
use crate::sim::node::process::{Process, Then, ignore, ms};
use crate::sim::world::ctx::Ctx;

/// A filter, and the group that keeps its queue or a lane of it.
pub(super) type Place = (usize, GroupId);

/// A member in one lane.
pub(super) struct Member {
    key: QueueKey,
    pub watcher: Arc<[u8]>,
    pub has_updates: bool,
    /// The meta index of the route to added lanes at the last join.
    followed: Option<u64>,
    /// The log index of the first join, and the number of lanes that its reply named.
    joined: Rc<Cell<(u64, u32)>>,
    /// One past the number of the last copy that was read.
    read_end: u64,
    /// The same for the copies that were passed on to the client.
    sent_end: u64,
    /// The log index of the last give-back.
    gave_back: u64,
    /// The reports that the lane has committed, each with its index, and whether the client was still a member.
    committed: Arc<Mutex<Vec<(Report, u64, bool)>>>,
    /// The QoS 1 jobs that the connection holds, each with its number. `Outbound` drops a copy when it is acknowledged.
    held: Vec<(u64, usize, Arc<Held>)>,
}

#[derive(Debug)]
struct Held {
    filter: SubscriptionFilter,
    id: PacketId,
}

impl SharedCopy for Held {
    fn filter(&self) -> &SubscriptionFilter {
        &self.filter
    }

    fn guard(&self) -> Option<InflightGuard> {
        None
    }

    fn packet_id(&self) -> Option<PacketId> {
        Some(self.id)
    }
}

impl Process {
    /// Joins after a SUBSCRIBE. `then` gets the meta index of the queue's route.
    pub(super) fn join_share(
        &mut self,
        ctx: &mut Ctx,
        conn: usize,
        filter: usize,
        then: impl Then<u64>,
    ) {
        self.propose_join(ctx, conn, filter, terms(filter), then);
    }

    /// Joins a share that the session had before this connection.
    pub(super) fn rejoin_share(&mut self, ctx: &mut Ctx, conn: usize, filter: usize) {
        let terms = ShareTerms {
            is_known: true,
            ..terms(filter)
        };
        self.propose_join(ctx, conn, filter, terms, ignore);
    }

    /// Joins in the home group, and then in the other lanes. The route is set once all have answered.
    fn propose_join(
        &mut self,
        ctx: &mut Ctx,
        conn: usize,
        filter: usize,
        terms: ShareTerms,
        then: impl Then<u64>,
    ) -> Option<()> {
        let (level, home) = (self.meta().feature_level(), home_of(ctx, filter));
        let key = QueueKey {
            share: FILTERS[filter].text.into(),
            ..self.session(conn)?.key.clone()
        };
        let groups = group_count(ctx);
        let lanes = if ctx.oracle.jobs.has_lanes && groups > 1 {
            groups
        } else {
            0
        };
        let credit = (level >= FeatureLevel::TAKEN_JOBS).then_some(WINDOW.into());
        let join = ShareTerms {
            lanes,
            credit,
            ..terms
        }
        .join(key, level);
        self.join_lane(
            ctx,
            conn,
            (filter, home),
            join.clone(),
            move |this, ctx, reply: JoinShareReply| {
                let Some(wants) = reply.wants else { return };
                let routed = move |this: &mut Process, ctx: &mut Ctx, ()| {
                    this.route_filter(ctx, filter, home, wants, then);
                };
                let Some(lane) = reply.lane else {
                    return routed(this, ctx, ());
                };
                let others: Vec<_> = Lanes {
                    home,
                    count: lane.count,
                }
                .others()
                .collect();
                let left = Rc::new((Cell::new(others.len()), Cell::new(Some(routed))));
                for group in others {
                    let (join, left) = (
                        join_of_lanes(join.clone(), lane, terms.added_ids),
                        Rc::clone(&left),
                    );
                    this.join_lane(
                        ctx,
                        conn,
                        (filter, group),
                        join,
                        move |this, ctx, reply: JoinShareReply| {
                            left.0
                                .set(left.0.get() - usize::from(reply.wants.is_some()));
                            if left.0.get() == 0
                                && let Some(routed) = left.1.take()
                            {
                                routed(this, ctx, ());
                            }
                        },
                    );
                }
            },
        )
    }

    /// `then` does not run if the member has left meanwhile.
    fn join_lane(
        &mut self,
        ctx: &mut Ctx,
        conn: usize,
        place: Place,
        join: JoinShare,
        then: impl Then<JoinShareReply>,
    ) -> Option<()> {
        let route = self.queue_route(place.0).filter(|one| one.added_ms > 0);
        let followed = route.map(|route| route.index);
        let terms = LaneTerms {
            window: join.window,
            is_home: join.lane.is_none(),
            reports_takes: join.lane.is_none() && followed.is_some(),
            ..LaneTerms::default()
        };
        self.session(conn)?
            .intake
            .handle_lane(place, terms, join.window);
        let member = self
            .session(conn)?
            .members
            .entry(place)
            .or_insert_with(|| Member {
                key: QueueKey {
                    client: join.client.clone(),
                    epoch: join.epoch,
                    share: join.share.clone(),
                },
                watcher: Shares::watcher_key(&join.share, &join.client),
                has_updates: false,
                followed: None,
                joined: Rc::new(Cell::new((NOT_JOINED, 0))),
                read_end: 0,
                sent_end: 0,
                gave_back: 0,
                committed: Arc::default(),
                held: Vec::new(),
            });
        member.followed = followed;
        let (joined, watcher) = (Rc::downgrade(&member.joined), Arc::clone(&member.watcher));
        self.flush_acks(ctx, place.1);
        let join = Command::JoinShare(join);
        let stream = BatchStream::of_command(&join);
        self.propose(
            ctx,
            place.1,
            stream,
            join.into_bytes(),
            move |this, ctx, (index, reply)| {
                let Some(joined) = joined.upgrade() else {
                    return;
                };
                let reply = JoinShareReply::decode(reply).expect("a replica encoded it");
                let lanes = reply.lane.map_or(0, |lane| lane.count);
                joined.set((index.min(joined.get().0), lanes));
                this.jobs_changed(Some(&[watcher]));
                then(this, ctx, reply);
            },
        );
        Some(())
    }

    pub(super) fn feed_members(&mut self, ctx: &mut Ctx, conn: usize) -> Option<()> {
        let places: Vec<Place> = self.session(conn)?.members.keys().copied().collect();
        for place in places {
            self.follow_route(ctx, conn, place);
            self.fetch_jobs(ctx, conn, place);
            let member = self.session(conn)?.members.get_mut(&place)?;
            let (key, done) = (member.key.clone(), member.take_dropped());
            self.settle_shared(ctx, place.1, &key, &done, Fate::Handed);
        }
        let has_credit = self.meta().feature_level() >= FeatureLevel::TAKEN_JOBS;
        self.session(conn)?.intake.has_credit = has_credit;
        while self.take_job(ctx, conn).is_some() {}
        while self.report_intake(ctx, conn).is_some() {}
        let session = self.session(conn)?;
        if session.intake.needs_review() && !std::mem::replace(&mut session.is_under_review, true) {
            self.later(ctx, ms(REVIEW_MS), move |this, ctx| {
                if let Some(session) = this.session(conn) {
                    session.is_under_review = false;
                    session.intake.handle_review(now_ms(ctx));
                }
            });
        }
        Some(())
    }

    /// Joins again when the route has got lanes.
    fn follow_route(&mut self, ctx: &mut Ctx, conn: usize, place: Place) -> Option<()> {
        let route = self.queue_route(place.0)?;
        let member = self.session(conn)?.members.get(&place)?;
        (route.added_ms > 0 && route.lanes.home == place.1 && member.followed != Some(route.index))
            .then_some(())?;
        if member.joined.get().0 != NOT_JOINED {
            let QueueKey {
                client,
                epoch,
                share,
            } = member.key.clone();
            ctx.oracle.jobs.followers.insert((share, client, epoch));
        }
        self.rejoin_share(ctx, conn, place.0);
        Some(())
    }

    fn fetch_jobs(&mut self, ctx: &mut Ctx, conn: usize, place: Place) -> Option<()> {
        let Session {
            members, intake, ..
        } = self.session(conn)?;
        let member = members.get_mut(&place)?;
        for (report, index, is_member) in member.committed.lock().drain(..) {
            intake.handle_committed(place, report, is_member, now_ms(ctx));
            (member.gave_back, member.has_updates) = (index, true);
        }
        let (key, mut from) = (member.key.clone(), member.read_end);
        let index = member.joined.get().0.max(member.gave_back);
        if !std::mem::take(&mut member.has_updates) && self.group(place.1).is_some() {
            return None;
        }
        loop {
            let page = page(self.readable(ctx, place.1)?, &key, index, from, PAGE);
            from = page.last()?.sequence + 1;
            self.session(conn)?.members.get_mut(&place)?.read_end = from;
            for copy in page {
                let (intake, number) = (&mut self.session(conn)?.intake, copy.sequence);
                if copy.message.is_none() {
                    intake.handle_arrived(place, now_ms(ctx));
                    self.settle_shared(ctx, place.1, &key, &[number], Fate::Handed);
                    continue;
                }
                let way = Way::of(&copy, Way::Moved);
                intake.handle_job(place, Job { number, way, copy }, now_ms(ctx));
            }
        }
    }

    fn take_job(&mut self, ctx: &mut Ctx, conn: usize) -> Option<()> {
        let Session {
            members,
            intake,
            outbound,
            written,
            ..
        } = self.session(conn)?;
        let window = Window {
            free: outbound.capacity(),
            jobs: outbound.inflight(),
        };
        let (place, Job { number, way, copy }) = intake.poll_job(window, now_ms(ctx))?;
        let ((filter, group), member) = (place, members.get_mut(&place)?);
        member.sent_end = number + 1;
        if way == Way::Moved {
            intake.handle_accepted(place, false, now_ms(ctx));
            let key = member.key.clone();
            self.settle_shared(ctx, group, &key, &[number], Fate::Accepted);
            return Some(());
        }
        let ids = match ctx.oracle.jobs.grows_at {
            None => own_ids(filter).of_lane(group.0, member.joined.get().1),
            Some(_) if group == home_of(ctx, filter) => own_ids(filter),
            Some(_) => added_ids(filter).of_lane(group.0, member.joined.get().1),
        };
        let (stage, mut delivery) = delivery_of(&copy);
        let held = Arc::new(Held {
            filter: subscription(filter),
            id: ids.packet_id(number),
        });
        delivery.share = Some(Arc::clone(&held) as _);
        let job = job_of(&delivery.message.payload)?;
        member.held.push((number, job, held));
        let _ = outbound.enqueue_at(stage, delivery, 0, written);
        Some(())
    }

    /// All sessions are durable, so only a give-back waits for its commit.
    fn report_intake(&mut self, ctx: &mut Ctx, conn: usize) -> Option<()> {
        let session = self.session(conn)?;
        let (place, report) = session.intake.poll_report(now_ms(ctx))?;
        let member = session.members.get_mut(&place)?;
        let (key, committed) = (member.key.clone(), Arc::clone(&member.committed));
        let confirm = report.gives_back.then(|| {
            member.gave_back = NOT_JOINED;
            Box::new(move |index, is_member| committed.lock().push((report, index, is_member))) as _
        });
        let acks = self
            .incarnation()
            .sessions
            .settled
            .entry(place.1)
            .or_default();
        acks.handle_intake(key, report.to_wire(now_ms(ctx) as u32), confirm);
        self.later(ctx, ms(0), move |this, ctx| this.flush_acks(ctx, place.1));
        Some(())
    }

    fn settle_shared(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        key: &QueueKey,
        numbers: &[u64],
        fate: Fate,
    ) {
        if numbers.is_empty() {
            return;
        }
        let acks = self.acks(group);
        for number in numbers {
            acks.handle_shared(key.clone(), *number, fate);
        }
        let delay = if is_urgent(fate, WINDOW.into()) {
            ms(0)
        } else {
            GATHER_SHARED
        };
        self.later(ctx, delay, move |this, ctx| this.flush_acks(ctx, group));
    }

    /// Leaves after an UNSUBSCRIBE. The queue hands the sent jobs over to this node.
    pub(super) fn unsubscribe_share(
        &mut self,
        ctx: &mut Ctx,
        conn: usize,
        filter: usize,
    ) -> Option<()> {
        self.feed_members(ctx, conn);
        let session = self.session(conn)?;
        let lanes: Vec<_> = session
            .members
            .extract_if(.., |place, _| place.0 == filter)
            .collect();
        session.intake.handle_leave(|place| place.0 == filter);
        drop(session.outbound.take_unsent_shared(&subscription(filter)));
        for ((_, group), mut member) in lanes {
            let unsent = member.take_dropped();
            self.settle_shared(ctx, group, &member.key, &unsent, Fate::Returned);
            for (_, job, _) in &member.held {
                ctx.oracle.jobs.handed_over(*job);
            }
            let leave = LeaveShare {
                ended: true,
                completes: true,
                ..member.leave()
            };
            self.propose_leave(ctx, group, leave);
        }
        Some(())
    }

    /// Leaves at the end of the connection, and gives back the jobs that it holds.
    pub(super) fn leave_shares(&mut self, ctx: &mut Ctx, conn: usize) -> Option<()> {
        for ((_, group), member) in std::mem::take(&mut self.session(conn)?.members) {
            let held: Vec<u64> = member.held.iter().map(|(number, ..)| *number).collect();
            self.settle_shared(ctx, group, &member.key, &held, Fate::Returned);
            self.propose_leave(ctx, group, member.leave());
        }
        Some(())
    }

    fn propose_leave(&mut self, ctx: &mut Ctx, group: GroupId, leave: LeaveShare) {
        self.flush_acks(ctx, group);
        self.propose_session::<()>(ctx, group, Command::LeaveShare(leave), ignore);
    }
}

impl Member {
    /// Returns the numbers of the copies that `Outbound` no longer holds.
    fn take_dropped(&mut self) -> Vec<u64> {
        let dropped = self
            .held
            .extract_if(.., |(_, _, copy)| Arc::strong_count(copy) == 1);
        dropped.map(|(number, ..)| number).collect()
    }

    fn leave(&self) -> LeaveShare {
        LeaveShare {
            share: self.key.share.clone(),
            client: self.key.client.clone(),
            epoch: self.key.epoch,
            sent_end: Some(self.sent_end),
            ..LeaveShare::default()
        }
    }
}

fn now_ms(ctx: &Ctx) -> u64 {
    ctx.now / 1_000_000
}

fn added_ids(filter: usize) -> IdBlock {
    let earlier = Vec::from_iter((1..filter).map(added_ids));
    let own = (0..FILTERS.len()).map(own_ids);
    IdBlock::choose_added(filter as u64, &Vec::from_iter(own.chain(earlier)))
}

fn own_ids(filter: usize) -> IdBlock {
    IdBlock::choose(filter as u64, std::iter::empty())
}

fn terms(filter: usize) -> ShareTerms {
    ShareTerms {
        options: SubscribeOptions::with_qos(QoS::ExactlyOnce),
        id: 0,
        window: WINDOW.into(),
        is_durable: true,
        credit: None,
        is_known: false,
        limits: limits(),
        strategy: FILTERS[filter].strategy.expect("the filter is shared"),
        lanes: 0,
        lane_wish: LaneWish::WantsLanes,
        ids: IdBlock::IDS as u32,
        added_ids: added_ids(filter).ids(),
    }
}
