//! Fits the commands of a client to the feature level. An older replica ignores the fields that it does not know, so its state would
//! differ from that of the others.

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Close, JoinShare, Open, ShareStrategy};

pub(super) fn fit_open(open: &mut Open, level: FeatureLevel) {
    open.outbox_first = level >= FeatureLevel::RETURNED_WILLS;
    open.returning_only &= level >= FeatureLevel::FULL_GROUPS;
    open.sn.take_if(|_| level < FeatureLevel::SN_SESSIONS);
    open.presence_node
        .take_if(|_| level < FeatureLevel::PRESENCE);
    if level < FeatureLevel::OWNED_CLIENTS {
        (open.user, open.owned, open.limits) = (None, false, None);
        open.will.iter_mut().for_each(|will| will.author = None);
    }
    if let Some(author) = open.will.as_mut().and_then(|will| will.author.as_mut()) {
        author.has_own_rules &= level >= FeatureLevel::OWN_RULES;
    }
    open.queue
        .take_if(|_| level < FeatureLevel::DURABLE_SESSIONS);
    if let Some(queue) = &mut open.queue {
        queue.skips_settled = level >= FeatureLevel::EXACT_QUEUES;
        if level < FeatureLevel::EXACT_QUEUES {
            queue.unreceived_max = 0;
        }
    }
}

pub(super) fn fit_close(close: &mut Close, level: FeatureLevel) {
    if level < FeatureLevel::DURABLE_SESSIONS {
        (close.sent_end, close.unsettled) = (None, false);
    }
    if level < FeatureLevel::EXACT_QUEUES {
        close.ended_index = 0;
    }
}

/// `configured` is the strategy in the form that does not wait for a member.
pub(super) fn fit_join(join: &mut JoinShare, configured: ShareStrategy, level: FeatureLevel) {
    join.restricted &= level >= FeatureLevel::SHARE_REFUSALS;
    if level < FeatureLevel::EXACT_QUEUES {
        (join.remembers, join.resumes, join.counts_open) = (false, false, false);
        join.set_strategy(configured);
    }
    if level < FeatureLevel::LANES {
        join.lanes = 0;
    }
}
