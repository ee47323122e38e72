//! Tests of the lanes of a shared subscription. Each rig is one session group.

use flotte_proto::{
    AskKey, AskKeyReply, EnqueueReply, Fate, JoinShare, JoinShareReply, LeaveShare, OutboxKey,
    SetLane, SetLaneReply, Settle, SettledRun, SettledSession, ShareLane,
};

use super::*;
use crate::group::{GroupMachine, PageSize};

const SHARE: &str = "$share/g/a/#";

/// A join in the home group. The member has 16 packet ids for each of two lanes.
fn joining(client: &'static str) -> JoinShare {
    JoinShare {
        share: SHARE.into(),
        client: client.into(),
        epoch: 1,
        options: 1,
        window: 100,
        durable: true,
        counts_open: true,
        limits: Some(QueueLimits {
            messages: 1_000,
            bytes: 1 << 30,
            ..LIMITS
        }),
        lanes: 2,
        ids: 32,
        ..JoinShare::default()
    }
}

fn key(key: u64) -> OutboxKey {
    OutboxKey {
        group: 2,
        key,
        floor: 1,
    }
}

impl Rig {
    fn join_with(&mut self, join: JoinShare) -> JoinShareReply {
        JoinShareReply::decode(self.run(A, Command::JoinShare(join)).0).unwrap()
    }

    /// Joins in the other lane, after the home group has answered with its own.
    fn join_lane(&mut self, home: Option<ShareLane>) -> JoinShareReply {
        let lane = home.map(|lane| ShareLane {
            home: false,
            ..lane
        });
        self.join_with(JoinShare {
            lane,
            ..joining("c")
        })
    }

    fn unsubscribe_member(&mut self) {
        let leave = LeaveShare {
            share: SHARE.into(),
            client: "c".into(),
            epoch: 1,
            ended: true,
            ..LeaveShare::default()
        };
        self.run(A, Command::LeaveShare(leave));
    }

    /// Returns whether a queue took the message.
    fn report(&mut self, number: Option<u64>) -> bool {
        !self.reported(number).unmatched
    }

    fn reported(&mut self, number: Option<u64>) -> EnqueueReply {
        let enqueue = Enqueue {
            key: number.map(key),
            share: SHARE.into(),
            ..message("m")
        };
        self.enqueue(enqueue).0
    }

    fn order(&self) -> SetLane {
        self.state.lane_order(SHARE.as_bytes())
    }

    fn obey(&mut self, order: SetLane) -> bool {
        let reply = self.run(A, Command::SetLane(order)).0;
        SetLaneReply::decode(reply).unwrap().exists
    }

    fn in_lane(&self) -> Option<u64> {
        let queue = self.state.sessions().shares().queues().next();
        queue.map(|queue| queue.messages)
    }

    fn assigned(&self) -> Vec<u64> {
        let (shares, size) = (self.state.sessions().shares(), PageSize::new(999, u64::MAX));
        let page = shares.page(SHARE.as_bytes(), b"c", 1, 0, size);
        page.iter().map(|copy| copy.sequence).collect()
    }
}

/// A home group and another lane, both with the member `c`.
fn both() -> (Rig, Rig) {
    let (mut home, mut lane) = (Rig::default(), Rig::default());
    let reply = home.join_with(joining("c"));
    assert_eq!(reply.wants.unwrap().lanes, 2);
    assert!(!lane.join_lane(reply.lane).absent);
    (home, lane)
}

#[test]
fn a_lane_keeps_its_messages_until_the_home_group_has_ended_the_queue() {
    let (mut home, mut lane) = both();
    // The node of this member fails before it has joined the other lane.
    home.join_with(joining("d"));
    assert!(lane.report(None));
    home.unsubscribe_member();
    lane.unsubscribe_member();
    assert!(lane.report(None) && lane.obey(home.order()));
    assert_eq!(lane.in_lane(), Some(2));
    let shares = lane.state.sessions().shares();
    assert!(shares.absent_from(SHARE).eq([b"d"]));
    assert_eq!(
        shares.iter().count(),
        0,
        "only the home group sets the route"
    );
    let ended = shares.absent().next().unwrap().ends();
    home.run(A, Command::LeaveShare(ended));
    assert!(!lane.obey(home.order()));
    assert!(!lane.report(None));
}

#[test]
fn late_commands_of_an_ended_queue_leave_the_next_one_alone() {
    let (mut home, mut lane) = both();
    let (first, alive) = (home.join_with(joining("c")).lane, home.order());
    lane.report(Some(1));
    home.unsubscribe_member();
    let ended = home.order();
    assert!(!lane.join_lane(home.join_with(joining("c")).lane).absent);
    lane.report(Some(1));
    assert_eq!(
        lane.in_lane(),
        Some(0),
        "neither the old message nor its repeat"
    );
    lane.report(Some(2));
    assert!(lane.join_lane(first).absent);
    assert!(!lane.obey(alive) && !lane.obey(ended));
    assert_eq!(lane.in_lane(), Some(1));
}

/// Recovers a group of three. Only the home and the groups 1 and 2 have a lane.
pub(super) fn recovered(group: GroupId, rig: Rig, orders: &[SetLane]) -> Rig {
    const START: u64 = 1_000;
    let machine = GroupMachine::new(group);
    *machine.state.write() = rig.state;
    machine.recover(START);
    machine.recover_lanes(group, 3, orders);
    Rig {
        state: machine.state.into_inner(),
        index: START,
        ..rig
    }
}

#[test]
fn a_recovery_gives_a_lost_group_its_lane() {
    let home_group = GroupId::of(SHARE.as_bytes(), 3);
    for group in (1..=3).map(GroupId).filter(|one| *one != home_group) {
        let mut home = recovered(home_group, both().0, &[]);
        let mut lane = recovered(group, Rig::default(), &home.state.wanted_lanes());
        if group.0 == 3 {
            assert_eq!(lane.in_lane(), None, "the queue has only two lanes");
            continue;
        }
        assert!(lane.report(None) && lane.obey(home.order()));
        assert!(!lane.join_lane(home.join_with(joining("c")).lane).absent);
        assert_eq!(lane.assigned().len(), 1);
    }
}

#[test]
fn a_lane_survives_a_recovery_that_has_lost_its_home_group() {
    let (home_group, mut lane) = (GroupId::of(SHARE.as_bytes(), 3), both().1);
    lane.report(None);
    let mut lane = recovered(GroupId(1 + home_group.0 % 2), lane, &[]);
    let mut home = recovered(home_group, Rig::default(), &lane.state.wanted_lanes());
    assert_eq!(home.state.wanted_routes()[0].2, 2);
    assert!(lane.obey(home.order()));
    assert!(!lane.join_lane(home.join_with(joining("c")).lane).absent);
    assert_eq!(lane.in_lane(), Some(1));
}

#[test]
fn a_lane_without_members_says_so_and_knows_its_keys_after_its_end() {
    let (mut home, mut lane) = both();
    let generation = home.order().generation;
    assert_eq!(lane.reported(Some(1)).unattended, None);
    home.unsubscribe_member();
    lane.unsubscribe_member();
    assert_eq!(lane.reported(Some(1)).unattended, None);
    assert_eq!(
        lane.reported(None).unattended.unwrap().generation,
        generation
    );
    let taken = |lane: &mut Rig| {
        [1, 2].map(|number| {
            let (share, key) = (SHARE.into(), Some(key(number)));
            let reply = lane.run(A, Command::AskKey(AskKey { share, key })).0;
            AskKeyReply::decode(reply).unwrap().taken
        })
    };
    assert_eq!(taken(&mut lane), [true, false]);
    lane.obey(home.order());
    assert_eq!(taken(&mut lane), [true, false]);
    for other in 0..5_000 {
        let (share, key) = (format!("$share/{other}/a").into(), Some(key(1)));
        let reply = lane.run(A, Command::AskKey(AskKey { share, key })).0;
        assert!(reply.is_empty(), "the key of another share");
    }
}

/// The floor stays, as it does while a will is stuck. Each new share inherits all keys.
#[test]
fn a_group_keeps_only_the_own_keys_of_each_ended_queue() {
    let mut rig = Rig::default();
    let join = |share: &'static str| JoinShare {
        share: share.into(),
        ..joining("c")
    };
    let end = |rig: &mut Rig, share: &'static str| {
        let leave = LeaveShare {
            share: share.into(),
            client: "c".into(),
            epoch: 1,
            ended: true,
            ..LeaveShare::default()
        };
        rig.run(A, Command::LeaveShare(leave));
    };
    let (beside, later) = ("$share/beside/a/#", "$share/later/a/#");
    rig.join_with(join(SHARE));
    rig.join_with(join(beside));
    rig.enqueue(Enqueue {
        key: Some(key(1)),
        share: beside.into(),
        ..message("m")
    });
    (1..=3).for_each(|number| assert!(rig.report(Some(number))));
    end(&mut rig, beside);
    end(&mut rig, SHARE);
    rig.join_with(join(later));
    end(&mut rig, later);
    let keys = rig.state.ended_shares.records().flat_map(|one| one.keys);
    assert!(keys.flat_map(|keys| keys.taken).eq([1, 1, 2, 3]));
    for (share, number) in [(beside, 1), (SHARE, 1), (SHARE, 3)] {
        let (share, key) = (share.into(), Some(key(number)));
        let reply = rig.run(A, Command::AskKey(AskKey { share, key })).0;
        assert!(AskKeyReply::decode(reply).unwrap().taken);
    }
}

/// The publisher's node gives such a message to a live member. The session of the durable member has expired.
#[test]
fn an_ended_lane_tells_whether_a_member_may_have_got_a_message() {
    for returns in [false, true] {
        let (mut home, mut lane) = both();
        let leave = lane.state.sessions().shares().orphans(|_| true).next();
        lane.run(A, Command::LeaveShare(leave.unwrap()));
        let unattended = lane.reported(None).unattended;
        let is_unassigned = |lane: &mut Rig, home: &Rig| {
            let order = SetLane {
                unattended,
                ..home.order()
            };
            let reply = lane.run(A, Command::SetLane(order)).0;
            SetLaneReply::decode(reply).unwrap().unassigned
        };
        assert!(!is_unassigned(&mut lane, &home), "the queue exists");
        if returns {
            lane.join_lane(home.join_with(joining("c")).lane);
            lane.unsubscribe_member();
        }
        home.unsubscribe_member();
        for _ in 0..2 {
            assert_eq!(is_unassigned(&mut lane, &home), !returns);
        }
    }
}

#[test]
fn a_lane_reports_the_messages_that_end_with_the_session_of_the_last_member() {
    for is_offline in [false, true] {
        let (mut home, mut lane) = both();
        lane.report(None);
        if is_offline {
            let leave = lane.state.sessions().shares().orphans(|_| true).next();
            lane.run(A, Command::LeaveShare(leave.unwrap()));
        }
        home.unsubscribe_member();
        lane.unsubscribe_member();
        let effects = lane.run(A, Command::SetLane(home.order())).1;
        assert!(
            effects
                .ended_backlogs
                .iter()
                .map(|one| (one.messages, one.cause == crate::group::EndCause::Expired))
                .eq([(1, is_offline)])
        );
    }
}

#[test]
fn the_home_group_tells_a_live_member_since_when_it_has_no_queue() {
    let mut home = both().0;
    let live = || JoinShare {
        durable: false,
        ..joining("live")
    };
    home.unsubscribe_member();
    let ended_below = home.join_with(live()).ended_below;
    assert_eq!(ended_below, home.state.index());
    assert!(home.join_with(joining("c")).wants.unwrap().version >= ended_below);
    assert_eq!(home.join_with(live()).ended_below, 0);
}

#[test]
fn a_queue_from_before_lanes_keeps_its_one_group() {
    let mut home = Rig::default();
    home.join_with(JoinShare {
        lanes: 0,
        ..joining("c")
    });
    let reply = home.join_with(joining("c"));
    assert_eq!((reply.lane, reply.wants.unwrap().lanes), (None, 0));
    (0..50).for_each(|_| assert!(home.report(None)));
    assert_eq!(home.assigned().len(), 50, "with the whole window");
    assert!(!Rig::default().obey(home.order()));
}

#[test]
fn a_member_stays_within_the_packet_ids_of_its_lane() {
    let (_, mut lane) = both();
    (0..60).for_each(|_| assert!(lane.report(None)));
    for _ in 0..6 {
        let open = lane.assigned();
        assert_eq!(open.len(), 8);
        assert!(open[1..].iter().all(|number| number % 16 != 0), "{open:?}");
        // The first message stays open.
        let runs = vec![SettledRun {
            first: 1,
            count: 999,
            fate: Fate::Handed.into(),
        }];
        let sessions = vec![SettledSession {
            share: SHARE.into(),
            client: "c".into(),
            epoch: 1,
            runs,
            ..SettledSession::default()
        }];
        lane.run(A, Command::Settle(Settle { sessions }));
    }
}
