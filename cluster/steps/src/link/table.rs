//! Decides which outgoing links exist: at most one to each node, for its newest incarnation, and none to a gone node. Pure.

use std::collections::BTreeMap;

use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{NodeId, NodeRef};

/// The links of one incarnation. The caller must end every link that a method hands back.
pub struct LinkTable<L>(BTreeMap<NodeId, (NodeRef, L)>);

impl<L> Default for LinkTable<L> {
    fn default() -> Self {
        LinkTable(BTreeMap::new())
    }
}

impl<L> LinkTable<L> {
    pub fn get(&self, to: NodeRef) -> Option<&L> {
        let (known, link) = self.0.get(&to.node)?;
        (*known == to).then_some(link)
    }

    /// Creates the link to an incarnation, unless it exists or the incarnation is gone. A message may have been matched before
    /// the Down of its target. Hands back the link to an older incarnation.
    pub fn open(&mut self, to: NodeRef, meta: &MetaState, make: impl FnOnce() -> L) -> Option<L> {
        if meta.is_gone(to) || self.0.get(&to.node).is_some_and(|(known, _)| *known >= to) {
            return None;
        }
        self.0.insert(to.node, (to, make())).map(|(_, older)| older)
    }

    /// Hands back the links to gone nodes. Otherwise they would hold their messages until the publishers time out.
    pub fn handle_meta(&mut self, meta: &MetaState) -> Vec<L> {
        let gone = self.0.extract_if(.., |_, (to, _)| meta.is_gone(*to));
        gone.map(|(_, (_, link))| link).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = &L> {
        self.0.values().map(|(_, link)| link)
    }
}
