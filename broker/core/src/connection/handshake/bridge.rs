//! Admits the connections of this node's own clients: its bridges and its inbox. The node has decided what they may do, so logins, rules, bans and
//! the limits of listeners do not apply.

use std::sync::Arc;

use flotte_auth::Proof;
use flotte_auth::acl::{OwnRules, Subject};
use flotte_cluster::handle::Arrived;
use flotte_cluster::wire::QueueLimits;
use flotte_mqtt::ClientId;
use flotte_mqtt::packet::Connect;
use flotte_mqtt::reason::ReasonCode;

use super::admit::{Admitted, Denied};
use super::arrival::Arrival;

/// What distinguishes the connection of one of the node's own clients.
#[derive(Debug)]
pub struct Bridging {
    /// If set, the connection displaces none that was opened since.
    pub vacancy: Option<Arrived>,
    pub queue: QueueLimits,
}

impl Arrival {
    pub(super) fn admit_bridge(
        &self,
        connect: Connect,
        bridging: &Bridging,
    ) -> Result<Admitted, Denied> {
        let (shared, client) = (
            &self.worker.shared,
            ClientId::from(connect.client_id.compact()),
        );
        if !shared.cluster().lease().held() {
            return Err(ReasonCode::ServerUnavailable.into());
        }
        let mut subject = Subject::new(None, client.clone(), None);
        subject.own_rules = Some(OwnRules::allowing_all());
        Ok(Admitted {
            renewed_hash: None,
            is_on_trial: false,
            topic_ids: Vec::new(),
            arrived: bridging
                .vacancy
                .unwrap_or_else(|| shared.cluster().clients().arrived(client.as_bytes())),
            client,
            assigned: false,
            subject: Arc::new(subject),
            proof: Proof::Anonymous,
            keep_alive_s: 0,
            expiry_s: connect.properties.session_expiry().unwrap_or(0),
            will: self.will(&connect)?.map(|(_, will)| will),
            connect,
        })
    }
}
