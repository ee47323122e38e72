//! A log of an earlier feature level must lead to the same state as in the last release. Otherwise the replicas of a shared queue would
//! differ during an upgrade. The checksums come from a run of this file in the tree of 0.4.0.

use flotte_proto::session_command::Command;
use flotte_proto::*;
use prost::Message;

use super::{Bytes, GroupId, GroupMachine, Machine, TERM, batch, written};
use crate::group::PageSize;

const SHARE: &str = "$share/g/#";
const SEEDS: u64 = 30;
const ENTRIES: u64 = 300;

/// Draws the commands that a node of this level could send.
struct Log {
    level: u32,
    seed: u64,
    /// A library may change its random numbers, so this file has its own.
    random: u64,
    group: GroupMachine,
    epochs: [u64; 4],
}

impl Log {
    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        all[(self.random >> 33) as usize % all.len()]
    }

    fn command(&mut self, index: u64) -> Command {
        let member = self.pick(&[0, 1, 2, 3]);
        let (client, epoch) = (Bytes::from(format!("w{member}")), self.epochs[member]);
        let size = PageSize {
            copies: 9,
            bytes: u64::MAX,
        };
        let page =
            self.group
                .read()
                .sessions()
                .shares()
                .page(SHARE.as_bytes(), &client, epoch, 0, size);
        let job = page.get(self.pick(&[0, 0, 1])).map(|copy| copy.sequence);
        match (self.pick(b"jjlmmsssssseeeeeee"), job) {
            (b'j', _) => {
                self.epochs[member] = index;
                Command::JoinShare(self.join(client, index, member < 2))
            }
            (b'l', _) => Command::LeaveShare(LeaveShare {
                share: SHARE.into(),
                client,
                epoch,
                ended: self.pick(&[false, false, true]),
                sent_end: self.pick(&[job, None]),
                completes: self.pick(&[false, false, true]),
                ..Default::default()
            }),
            (b'm', _) => {
                let taken = self.pick(&[true, true, false]);
                let state = self.group.read();
                let moves = state.sessions().shares().moving(GroupId(1), 0, 0);
                Command::Moved(Moved {
                    copies: moves
                        .map(|(key, _)| MovedCopy {
                            key,
                            taken,
                            goes_back: false,
                        })
                        .collect(),
                })
            }
            (b's', Some(first)) => {
                let fates = [
                    (1, Fate::Handed),
                    (1, Fate::Returned),
                    (1, Fate::TooLarge),
                    (5, Fate::Refused),
                    (5, Fate::Accepted),
                    (9, Fate::Deferred),
                ];
                let (since, fate) = self.pick(&fates);
                let fate = if self.level >= since {
                    fate
                } else {
                    Fate::Handed
                }
                .into();
                let runs = vec![SettledRun {
                    first,
                    count: 1,
                    fate,
                }];
                Command::Settle(Settle {
                    sessions: vec![SettledSession {
                        client,
                        epoch,
                        runs,
                        share: SHARE.into(),
                        ..Default::default()
                    }],
                })
            }
            _ => Command::Enqueue(Enqueue {
                message: Some(Publication {
                    topic: self.pick(&["a", "b", "c", "d"]).into(),
                    qos: self.pick(&[1, 2]),
                    expiry_ms: self.pick(&[None, None, Some(9_000)]),
                    ..Default::default()
                }),
                share: SHARE.into(),
                ..Default::default()
            }),
        }
    }

    fn join(&mut self, client: Bytes, epoch: u64, durable: bool) -> JoinShare {
        use ShareStrategy::*;
        let is_flowing = self.level >= 8;
        let [by_topic, sticky] = if is_flowing {
            [WaitByTopic, WaitSticky]
        } else {
            [ByTopic, Sticky]
        };
        JoinShare {
            share: SHARE.into(),
            client,
            epoch,
            options: self.pick(&[1, 2]),
            window: self.pick(&[1, 3, 40]),
            durable,
            limits: Some(QueueLimits {
                messages: 60,
                bytes: 1 << 20,
                overflow: (self.seed % 3) as i32,
                ..Default::default()
            }),
            strategy: [InTurn, InTurn, LeastInflight, by_topic, sticky][self.seed as usize % 5]
                .into(),
            restricted: self.pick(&[false, self.level >= 5]),
            remembers: is_flowing && durable,
            resumes: self.pick(&[false, is_flowing && durable]),
            counts_open: is_flowing,
            lanes: if self.level >= 9 && self.seed.is_multiple_of(2) {
                8
            } else {
                0
            },
            ids: if self.level >= 9 { 4_096 } else { 0 },
            ..Default::default()
        }
    }
}

/// Covers the reply and the snapshot after each entry.
fn checksum(level: u32) -> u32 {
    let (mut sum, mut queued) = (crc32fast::Hasher::new(), 0);
    for seed in 0..SEEDS {
        let mut log = Log {
            level,
            seed,
            random: seed,
            group: GroupMachine::new(GroupId(1)),
            epochs: [0; 4],
        };
        for index in 1..=ENTRIES {
            let command = SessionCommand {
                command: Some(log.command(index)),
            };
            let entry = GroupEntry {
                time_ms: index * 500,
                batches: vec![batch(1, index, vec![command.encode_to_vec().into()])],
                feature_level: level,
                ..Default::default()
            };
            sum.update(
                &log.group
                    .apply(index, TERM, entry.encode_to_vec().into())
                    .expect("a known level"),
            );
            sum.update(&written(&log.group));
        }
        queued += log.group.read().sessions().counts().queued();
    }
    assert!(queued > SEEDS, "the queues hold only {queued} jobs");
    sum.finalize()
}

#[test]
fn shared_queues_apply_the_logs_of_earlier_levels_as_before() {
    assert_eq!(
        [4, 7, 8, 9].map(checksum),
        [208708198, 2308681568, 558128306, 2527353297]
    );
}
