//! Tests of the state that a recovery from a lost majority leaves.

use flotte_proto::{QueueLimits, StorePublish, StorePublishReply};

use super::*;

const START: u64 = flotte_cluster_types::replica::INDEX_STEP;

impl Rig {
    pub(super) fn recover(&mut self) {
        let machine = GroupMachine::new(GroupId(1));
        std::mem::swap(&mut *machine.state.write(), &mut self.state);
        machine.recover(START);
        std::mem::swap(&mut *machine.state.write(), &mut self.state);
        self.index = START;
    }

    /// Connects a durable client that publishes a message. Returns the epoch and the key of the message.
    fn publish_exactly_once(&mut self, from: NodeRef, packet_id: u32) -> (u64, u64) {
        let durable = Open {
            queue: Some(QueueLimits::default()),
            ..open(false, 60)
        };
        let client = durable.client.clone();
        let epoch = self.open(from, durable).epoch;
        let store_publish = StorePublish {
            client,
            epoch,
            packet_id,
            repeated: false,
            message: will(0),
            assembled: None,
        };
        let (reply, _) = self.run(from, Command::StorePublish(store_publish));
        (epoch, StorePublishReply::decode(reply).unwrap().key)
    }
}

#[test]
fn epochs_and_keys_go_on_above_the_lost_majority() {
    let (mut held, mut empty) = (Rig::default(), Rig::default());
    assert_eq!(held.publish_exactly_once(A, 7), (1, 1));
    assert_eq!(held.state.proposers(), [A.node]);
    for (rig, is_recovered) in [(&mut held, true), (&mut empty, false)] {
        rig.recover();
        assert_eq!(rig.publish_exactly_once(B, 8), (START + 1, START + 1));
        let moves = rig.state.sessions().shares().moves_record().unwrap();
        assert_eq!(moves.last_key, START);
        let session = rig.state.session_of(&open(false, 0).client, START + 1);
        assert_eq!(rig.state.is_recovered(session.unwrap()), is_recovered);
    }
    assert_eq!(held.state.outbox().floor(), 1, "the old message waits");
}
