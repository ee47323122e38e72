//! The terms and rights of one connection in one shared queue, as its [`Intake`] must know them.

use std::sync::Arc;

use flotte_auth::acl::Rules;
use flotte_cluster::handle::intake::{Intake, LaneTerms};
use tokio::sync::oneshot;

use super::consumer::{Assigned, ShareConsumer};
use super::jobs::{LaneKey, address};
use super::rights::Rights;
use crate::session::Session;

#[derive(Debug)]
pub(super) struct Member {
    pub consumer: Arc<ShareConsumer>,
    pub terms: LaneTerms,
    /// An UNSUBSCRIBE waits until this is dropped.
    pub leaving: Option<oneshot::Sender<()>>,
    /// The credit of its joins.
    pub credit: u32,
    /// The number of lanes and the terms that the intake knows.
    known: (u32, LaneTerms),
    pub rights: Rights,
    /// The hash of the rights in the last or the next join. Below feature level 10, it is 0.
    pub told_rights: u64,
}

impl Member {
    pub fn new(
        consumer: &Arc<ShareConsumer>,
        terms: LaneTerms,
        credit: u32,
        rights: Rights,
    ) -> Self {
        Self {
            consumer: Arc::clone(consumer),
            terms,
            leaving: None,
            credit,
            known: Default::default(),
            told_rights: 0,
            rights,
        }
    }

    /// Tells the intake of new lanes and terms.
    pub fn update(&mut self, intake: &mut Intake<LaneKey, Assigned>) {
        let (member, version) = (&self.consumer.member, self.terms.rights_version);
        let now = (member.lane_count(), self.terms);
        if std::mem::replace(&mut self.known, now) == now {
            return;
        }
        for (at, (group, joined)) in member.lanes().enumerate() {
            let terms = LaneTerms {
                is_home: at == 0,
                reports_takes: at == 0 && member.has_added_lanes(),
                is_rejoining: joined < version,
                ..self.terms
            };
            // Then the next call looks again.
            self.known.1.is_rejoining |= terms.is_rejoining;
            intake.handle_lane((address(&self.consumer), group), terms, self.credit);
        }
    }

    /// Call it after these rules have judged a job. Whoever changes the rights also joins the member again, but a moment later.
    pub fn review_rights(
        &mut self,
        session: &Session,
        rules: Option<&Rules>,
        intake: &mut Intake<LaneKey, Assigned>,
    ) {
        if self.rights.may_have_changed(rules) {
            let filter = &self.consumer.member.filter().filter;
            self.set_rights(
                Rights::of(self.rights.reader.clone(), filter, session, rules),
                intake,
            );
        }
    }

    pub fn set_rights(&mut self, rights: Rights, intake: &mut Intake<LaneKey, Assigned>) {
        let is_new = intake.has_credit && rights.hash != self.told_rights;
        self.rights = rights;
        if is_new {
            self.told_rights = self.rights.hash;
            self.terms.rights_version += 1;
            self.consumer.member.note_rights(self.terms.rights_version);
            self.update(intake);
        }
    }
}
