//! What the group's leader needs to move QoS 2 messages into the sessions of members, and the outcomes that it reports.

use bytes::Bytes;
use flotte_cluster_types::id::GroupId;
use flotte_proto::{Addressee, Enqueue, JobSource, MovedCopy, OutboxKey, Publication};

use super::{Apply, MOVES, Shares};

impl Shares {
    /// The pending moves, starting at key `from`. Each item is a key and the command that the leader has to propose.
    pub fn moving(
        &self,
        group: GroupId,
        from: u64,
        now_ms: u64,
    ) -> impl Iterator<Item = (u64, Enqueue)> {
        let floor = self.moves.floor();
        let moves = self.moves.iter().skip_while(move |(key, _)| *key < from);
        let stored = moves.filter_map(move |(key, one)| {
            let copy = self.all.get(&one.share)?.queue.copy(one.sequence)?;
            Some((key, one, copy.message.as_ref()?, copy.retain))
        });
        stored.map_while(move |(key, one, stored, retain)| {
            // A read error stops the node. Until then, no later move may pass this one.
            let publication = stored.publication_at(now_ms).ok()?;
            let message = Publication {
                qos: 2,
                retain: one.retain,
                retain_index: 0,
                ..publication
            };
            let command = Enqueue {
                message: Some(message),
                publisher: Bytes::new(),
                key: Some(OutboxKey {
                    group: group.0 | MOVES,
                    key,
                    floor,
                }),
                to: Some(Addressee {
                    client: Bytes::copy_from_slice(&one.client),
                    epoch: one.epoch,
                    subscription_ids: (one.id != 0).then_some(one.id).into_iter().collect(),
                    connected: true,
                    replay: None,
                    source: Some(Box::new(JobSource {
                        share: Bytes::copy_from_slice(one.share.as_bytes()),
                        group: group.0,
                        retain,
                        ..JobSource::default()
                    })),
                }),
                share: Bytes::new(),
                origin: None,
                assembled: None,
                owner: None,
                sinks: None,
                generation: 0,
                detour_version: 0,
            };
            Some((key, command))
        })
    }

    /// Records the outcomes that the leader reports for moves into sessions.
    pub fn moved(&mut self, copies: &[MovedCopy], apply: &mut Apply<'_>) {
        for copy in copies.iter().filter(|copy| !copy.goes_back) {
            let Some(one) = self.moves.remove(copy.key) else {
                continue;
            };
            self.change(&one.share, apply, |share, context| {
                if share.version == one.version {
                    share.moved(copy, &one, context);
                }
            });
        }
    }

    /// Returns a key that no move has.
    pub(in crate::group::sessions) fn take_key(&mut self) -> u64 {
        self.moves.last_key += 1;
        self.moves.last_key
    }

    /// Gives later moves keys above `key`.
    pub fn raise_keys(&mut self, key: u64) {
        self.moves.last_key = self.moves.last_key.max(key);
    }
}
