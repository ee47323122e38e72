//! Sums up which jobs of a shared queue a member may read. The queue keeps the member's refusals while that stays the same.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use flotte_auth::acl::{Rules, Subject};
use flotte_mqtt::QoS;
use flotte_mqtt::topic::TopicFilter;

use crate::session::Session;

/// What decides besides the rules and the user.
#[derive(Debug, Clone, Copy, Hash)]
pub(super) struct Reader {
    pub packet_limit: Option<u32>,
    pub qos: QoS,
    pub subscription_id: u32,
}

#[derive(Debug, Clone)]
pub(super) struct Rights {
    pub reader: Reader,
    /// 0 if the member may read all jobs. Another build may compute another hash. The member then checks its refused jobs once more.
    pub hash: u64,
    /// It may read all smaller jobs.
    pub refused_bytes_min: Option<u32>,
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
        // A queue counts more bytes for a job than its packet has.
        let refused_bytes_min = grant.map_or(reader.packet_limit, |_| Some(0));
        let mut hasher = DefaultHasher::new();
        (reader, grant).hash(&mut hasher);
        Self {
            reader,
            hash: refused_bytes_min.map_or(0, |_| hasher.finish()),
            refused_bytes_min,
            generation: rules.map(Rules::generation),
            subject,
        }
    }

    pub fn may_have_changed(&self, rules: Option<&Rules>) -> bool {
        self.generation != rules.map(Rules::generation)
            || self.subject.as_deref().is_some_and(Subject::is_replaced)
    }
}
