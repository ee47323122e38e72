//! The nodes of the matching tree, and the hash table that finds their children. Nothing here matches topics.

use std::hash::{BuildHasher, Hasher};
use std::{iter, mem};

use foldhash::quality::RandomState;

use super::buckets::Buckets;
use super::segment::Segment;
use super::slab::Slab;

pub(super) const ROOT: u32 = 0;
/// No node.
const NONE: u32 = u32::MAX;
/// What a `+` child and a `#` child add to [`Node::children`]. A literal child adds 1.
const PLUS: u32 = 1 << 30;
const HASH: u32 = 1 << 31;
/// Most lookups read only the node that they look for.
const BUCKETS_PER_NODE: usize = 2;
/// The nodes are compacted when they fill less than one in this many slots.
const SPARSE: usize = 8;
/// Compaction moves all nodes at once, so only trees up to this size are compacted. Larger trees reuse their free slots.
const COMPACT_NODES_MAX: usize = 1 << 15;
/// Fewer slots are not worth compacting.
const COMPACT_SLOTS_MIN: usize = 512;

/// All nodes of a tree.
///
/// One table finds every child by its parent and its first level. The table uses linear hashing: it grows and shrinks by one
/// bucket at a time, so no change rehashes all nodes. The chain of a bucket runs through the nodes themselves.
#[derive(Debug, Clone)]
pub(super) struct Nodes<V> {
    pub(super) slab: Slab<Node<V>>,
    /// The first node of each chain, or `NONE`. There is at least one bucket.
    buckets: Buckets,
    /// Clients choose the levels, so the seed is random.
    hasher: RandomState,
}

#[derive(Debug, Clone)]
pub(super) struct Node<V> {
    /// One or more levels with the slashes between them. Unused in the root.
    label: Segment,
    parent: u32,
    /// The next node in the same bucket, or `NONE`.
    next: u32,
    /// The number of literal children, plus the flags [`PLUS`] and [`HASH`].
    children: u32,
    /// The XOR of the ids of all children. It is the id of the child if there is only one.
    children_xor: u32,
    /// The value of the filter that ends here.
    pub(super) value: Option<V>,
}

impl<V: Clone> Nodes<V> {
    pub(super) fn new() -> Self {
        let mut slab = Slab::new();
        slab.insert(Node::new(NONE, b""));
        Self {
            slab,
            buckets: Buckets::from_iter([NONE]),
            hasher: RandomState::default(),
        }
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        let labels = self.slab.ids().map(|id| self.slab[id].label.heap_bytes());
        self.slab.allocated_bytes() + self.buckets.allocated_bytes() + labels.sum::<usize>()
    }

    /// Finds the child whose first level is `level`.
    pub(super) fn child(&self, parent: u32, level: &[u8]) -> Option<(u32, &Node<V>)> {
        let mut id = self.buckets[self.bucket(parent, level)];
        loop {
            let node = self.slab.get(id)?;
            if node.parent == parent && node.label().strip_prefix(level).is_some_and(is_level_end) {
                return Some((id, node));
            }
            id = node.next;
        }
    }

    /// Adds a leaf without a value. No other child of `parent` may have the same first level.
    pub(super) fn insert(&mut self, parent: u32, label: &[u8]) -> u32 {
        let id = self.slab.insert(Node::new(parent, label));
        self.link(id);
        while self.buckets.len() < BUCKETS_PER_NODE * self.slab.len() {
            // The new bucket takes its nodes from the bucket whose number lacks the highest bit.
            let count = self.buckets.len();
            let chain = mem::replace(&mut self.buckets[count - (1 << count.ilog2())], NONE);
            self.buckets.push(NONE);
            self.rehash(chain);
        }
        id
    }

    /// Cuts a label at the slash at offset `slash`. The node keeps the lower part. Returns its new parent, with the upper part.
    pub(super) fn split(&mut self, id: u32, slash: usize) -> u32 {
        self.unlink(id);
        let node = &mut self.slab[id];
        let lower = Segment::concat(&[&node.label()[slash + 1..]]);
        let (parent, label) = (node.parent, mem::replace(&mut node.label, lower));
        let upper = self.insert(parent, &label.as_bytes()[..slash]);
        self.slab[id].parent = upper;
        self.link(id);
        upper
    }

    /// Restores the shape of the tree after a node lost its value. Nodes with a value keep their ids.
    pub(super) fn prune(&mut self, id: u32) {
        let node = &self.slab[id];
        if id == ROOT || node.is_needed() {
            return;
        }
        if node.children != 0 {
            return self.merge(id);
        }
        let parent = self.remove(id).parent;
        if parent != ROOT && !self.slab[parent].is_needed() {
            self.merge(parent);
        }
    }

    /// Frees the chunks that a few scattered nodes hold. This changes the ids.
    pub(super) fn compact_if_sparse(&mut self) {
        let (len, slots) = (self.slab.len(), self.slab.capacity());
        if slots < COMPACT_SLOTS_MIN || len >= slots / SPARSE || len > COMPACT_NODES_MAX {
            return;
        }
        // The position in this list becomes the new id.
        let ids: Vec<u32> = self.slab.ids().collect();
        let mut old = mem::replace(&mut self.slab, Slab::new());
        for id in &ids {
            let node = old.remove(*id);
            self.slab.insert(Node {
                parent: ids.binary_search(&node.parent).map_or(NONE, |at| at as u32),
                children: 0,
                children_xor: 0,
                ..node
            });
        }
        self.buckets = iter::repeat_n(NONE, BUCKETS_PER_NODE * len).collect();
        (1..len as u32).for_each(|id| self.link(id));
    }

    pub(super) fn check_invariants(&self) {
        let mut children = vec![(0, 0); self.slab.end()];
        for id in self.slab.ids().filter(|id| *id != ROOT) {
            let node = &self.slab[id];
            assert!(node.is_needed(), "chains are merged and leaves have values");
            assert!(node.children == 0 || !node.label().ends_with(b"#"));
            let found = self.child(node.parent, first_level(node.label()));
            assert_eq!(found.map(|(found, _)| found), Some(id));
            assert!(self.slab.get(node.parent).is_some());
            children[node.parent as usize].0 += node.weight();
            children[node.parent as usize].1 ^= id;
        }
        for id in self.slab.ids() {
            let node = &self.slab[id];
            assert_eq!((node.children, node.children_xor), children[id as usize]);
        }
        let chained = self.buckets.iter().flat_map(|first| {
            iter::successors(self.slab.get(*first), |node| self.slab.get(node.next))
        });
        assert_eq!(chained.count(), self.slab.len() - 1);
    }

    /// Replaces a node with its only child.
    fn merge(&mut self, id: u32) {
        let child = self.slab[id].children_xor;
        self.unlink(child);
        let upper = self.remove(id);
        let node = &mut self.slab[child];
        node.label = Segment::concat(&[upper.label(), b"/", node.label()]);
        node.parent = upper.parent;
        self.link(child);
    }

    fn remove(&mut self, id: u32) -> Node<V> {
        self.unlink(id);
        let node = self.slab.remove(id);
        // Shrink later than the table grows, so that a filter that comes and goes does not resize it.
        while self.buckets.len() > 2 * BUCKETS_PER_NODE * self.slab.len()
            && let Some(chain) = self.buckets.pop()
        {
            self.rehash(chain);
        }
        node
    }

    /// Enters a node into the table and into the counts of its parent.
    fn link(&mut self, id: u32) {
        self.push(id);
        let (parent, weight) = (self.slab[id].parent, self.slab[id].weight());
        let parent = &mut self.slab[parent];
        assert!(parent.children % PLUS < PLUS - 1, "the count has 30 bits");
        parent.children += weight;
        parent.children_xor ^= id;
    }

    fn unlink(&mut self, id: u32) {
        let node = &self.slab[id];
        let (parent, next, weight) = (node.parent, node.next, node.weight());
        let bucket = self.bucket(parent, first_level(node.label()));
        let mut link = &mut self.buckets[bucket];
        while *link != id {
            let before = *link;
            link = &mut self.slab[before].next;
        }
        *link = next;
        let parent = &mut self.slab[parent];
        parent.children -= weight;
        parent.children_xor ^= id;
    }

    /// Distributes a detached chain over the buckets.
    fn rehash(&mut self, mut id: u32) {
        while id != NONE {
            id = self.push(id);
        }
    }

    /// Puts a node at the front of its bucket. Returns the node that followed it before.
    fn push(&mut self, id: u32) -> u32 {
        let node = &self.slab[id];
        let bucket = self.bucket(node.parent, first_level(node.label()));
        let first = mem::replace(&mut self.buckets[bucket], id);
        mem::replace(&mut self.slab[id].next, first)
    }

    fn bucket(&self, parent: u32, level: &[u8]) -> usize {
        let mut hasher = self.hasher.build_hasher();
        hasher.write_u32(parent);
        hasher.write(level);
        let mask = self.buckets.len().next_power_of_two() - 1;
        let bucket = hasher.finish() as usize & mask;
        // A bucket that does not exist yet is still part of the one that it will be split from.
        match bucket < self.buckets.len() {
            true => bucket,
            false => bucket & (mask >> 1),
        }
    }
}

impl<V> Node<V> {
    fn new(parent: u32, label: &[u8]) -> Self {
        Self {
            label: Segment::concat(&[label]),
            parent,
            next: NONE,
            children: 0,
            children_xor: 0,
            value: None,
        }
    }

    pub(super) fn label(&self) -> &[u8] {
        self.label.as_bytes()
    }

    pub(super) fn parent(&self) -> u32 {
        self.parent
    }

    pub(super) fn has_literals(&self) -> bool {
        self.children & !(PLUS | HASH) != 0
    }

    pub(super) fn has_plus(&self) -> bool {
        self.children & PLUS != 0
    }

    pub(super) fn has_hash(&self) -> bool {
        self.children & HASH != 0
    }

    /// Tells whether a filter ends here, or two filters part here.
    fn is_needed(&self) -> bool {
        self.value.is_some() || !matches!(self.children, 0 | 1 | PLUS | HASH)
    }

    /// What the node adds to [`Node::children`] of its parent.
    fn weight(&self) -> u32 {
        match self.label().first() {
            Some(b'+') => PLUS,
            Some(b'#') => HASH,
            _ => 1,
        }
    }
}

#[inline]
pub(super) fn first_level(levels: &[u8]) -> &[u8] {
    let slash = levels.iter().position(|byte| *byte == b'/');
    &levels[..slash.unwrap_or(levels.len())]
}

/// Tells whether a level ends where `rest` begins.
#[inline]
pub(super) fn is_level_end(rest: &[u8]) -> bool {
    matches!(rest, [] | [b'/', ..])
}
