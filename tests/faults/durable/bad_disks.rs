//! The faults of one disk (P11).

use std::time::Duration;

use flotte_tests::Version::V311;
use flotte_tests::{Client, connect, publish};
use tokio::time::sleep;

use super::{Run, WAIT_MAX};
use crate::arena::Cause;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadDisk {
    /// With the seed that chooses the file and the damage.
    Damaged(u64),
    /// The volume of the running node is copied, and restored later.
    Outdated,
    Cloned,
    /// The queues outgrow it.
    Tight,
}

impl Run<'_> {
    pub(super) async fn spoil_disk(&mut self, node: u8, fault: BadDisk, hold: Duration) {
        match fault {
            BadDisk::Damaged(seed) => {
                self.stop(&[node], Cause::Kill);
                self.arena.damage(node, seed);
                self.arena.supervise(node);
            }
            BadDisk::Outdated => {
                let copy = self.arena.copy_disk(node);
                self.arena.wait_all_ready();
                sleep(hold).await;
                self.stop(&[node], Cause::Kill);
                self.arena.restore_disk(node, &copy);
                assert!(self.arena.supervise(node), "an old copy was accepted");
            }
            BadDisk::Cloned => self.arena.run_clone(node),
            BadDisk::Tight => self.outgrow(node, hold).await,
        }
    }

    /// Queues messages in several groups until the node gives up a replica. All of them must arrive.
    async fn outgrow(&mut self, node: u8, hold: Duration) {
        let address = self.arena.addresses()[usize::from(node % 3)];
        let come = async |hello| {
            let mut client = Client::connect(address, V311, hello).await;
            client.patience = WAIT_MAX;
            client
        };
        let ids = ["ballast1", "ballast2", "ballast3", "ballast4"];
        for id in ids {
            let mut absent = come(connect(id).resume()).await;
            absent.subscribe("ballast", 1).await;
            absent.leave().await;
        }
        self.arena.tighten(node);
        let (mut publisher, mut count) = (come(connect("loader")).await, 0);
        let payload = |number: u8| vec![number; 512 << 10];
        while !self.arena.has_given_up_a_replica(node) {
            publisher
                .publish(publish("ballast").qos1(1).payload(payload(count)))
                .await;
            count = count.checked_add(1).expect("the node gives up a replica");
            sleep(Duration::from_millis(100)).await;
        }
        publisher.leave().await;
        sleep(hold).await;
        for id in ids {
            let mut reader = come(connect(id).resume()).await;
            for number in 0..count {
                let message = reader.recv_publish().await;
                assert!(
                    message.payload() == payload(number),
                    "{id} lacks message {number}"
                );
                reader.acknowledge(&message).await;
            }
            reader.leave().await;
        }
        self.arena.loosen(node);
    }
}
