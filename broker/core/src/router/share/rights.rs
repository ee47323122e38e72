//! Sums up which jobs of a shared queue a member may read. The queue keeps the member's refusals while that stays the same.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use flotte_auth::acl::{Rules, Subject};
use flotte_cluster::handle::JoinRights;
use flotte_cluster::wire::{PacketLimit, ReadRights};

use flotte_mqtt::QoS;
use flotte_mqtt::topic::{Mountpoint, TopicFilter};

use crate::session::Session;

/// Larger rights are not sent to the queue. It then learns them from refusals.
const ENCODED_BYTES_MAX: usize = 1 << 20;

/// What decides besides the rules and the user.
#[derive(Debug, Clone)]
pub(super) struct Reader {
    pub packet_limit: Option<PacketLimit>,
    /// The mountpoint of the connection, if the subscription is not below it.
    pub other_mountpoint: Option<Mountpoint>,
    pub qos: QoS,
    /// The strategy binds each job to a member.
    pub is_bound: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Rights {
    pub reader: Reader,
    /// 0 if the member may read all jobs. Another build may compute another hash. The member then checks its refused jobs once more.
    pub hash: u64,
    /// The [`ReadRights`] for the join, or empty.
    pub encoded: Bytes,
    /// The node checks the jobs of at least this size when it reads them, because the lane may recall those that the rights exclude.
    pub checked_bytes_min: Option<u32>,
    generation: Option<u32>,
    subject: Option<Arc<Subject>>,
}

impl Rights {
    pub fn of(
        reader: Reader,
        filter: &TopicFilter,
        session: &Session,
        rules: Option<&Rules>,
    ) -> Self {
        let subject = session.subject();
        let grant = rules
            .zip(subject.as_deref())
            .and_then(|(rules, who)| rules.partial_grant(who, filter, reader.qos));
        let other_mountpoint = reader.other_mountpoint.as_ref().map(Mountpoint::as_str);
        // A queue counts more bytes for a job than its packet has.
        let refused_bytes_min = match grant.is_some() || other_mountpoint.is_some() {
            true => Some(0),
            false => reader.packet_limit.as_ref().map(|one| one.bytes),
        };
        let checked_bytes_min = refused_bytes_min.filter(|_| reader.is_bound);
        let encoded = JoinRights::encode(&ReadRights {
            qos: reader.qos as u32,
            topics: grant,
            packet_limit: reader.packet_limit.clone(),
        });
        let mut hasher = DefaultHasher::new();
        (&encoded, reader.is_bound, other_mountpoint).hash(&mut hasher);
        let is_sent = checked_bytes_min.is_some() && encoded.len() <= ENCODED_BYTES_MAX;
        Self {
            reader,
            hash: refused_bytes_min.map_or(0, |_| hasher.finish()),
            encoded: if is_sent { encoded } else { Bytes::new() },
            checked_bytes_min,
            generation: rules.map(Rules::generation),
            subject,
        }
    }

    pub fn may_have_changed(&self, rules: Option<&Rules>) -> bool {
        self.generation != rules.map(Rules::generation)
            || self.subject.as_deref().is_some_and(Subject::is_replaced)
    }
}
