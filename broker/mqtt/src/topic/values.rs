//! The values of the matching tree. They are stored separately, because many nodes have no value.

/// The index that means "no value".
pub(super) const NO_VALUE: u32 = u32::MAX;

/// A slab: values by index, with a free list.
#[derive(Debug, Clone)]
pub(super) struct Values<V> {
    slots: Vec<Option<V>>,
    free: Vec<u32>,
}

impl<V> Values<V> {
    pub(super) const fn new() -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        self.slots.capacity() * size_of::<Option<V>>() + self.free.capacity() * size_of::<u32>()
    }

    /// Returns `None` for [`NO_VALUE`].
    pub(super) fn get(&self, number: u32) -> Option<&V> {
        self.slots.get(number as usize)?.as_ref()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &V> {
        self.slots.iter().flatten()
    }

    pub(super) fn get_mut(&mut self, number: u32) -> Option<&mut V> {
        self.slots.get_mut(number as usize)?.as_mut()
    }

    /// Inserts a value and returns its index.
    pub(super) fn insert(&mut self, value: V) -> u32 {
        if let Some(number) = self.free.pop() {
            self.slots[number as usize] = Some(value);
            return number;
        }
        assert!(self.slots.len() < NO_VALUE as usize, "numbers are 32 bits");
        if self.slots.len() == self.slots.capacity() {
            // Grow by an eighth, like the node slab.
            self.slots.reserve_exact((self.slots.len() / 8).max(4));
        }
        self.slots.push(Some(value));
        (self.slots.len() - 1) as u32
    }

    /// Removes a value and frees its index.
    pub(super) fn remove(&mut self, number: u32) -> Option<V> {
        let value = self.slots.get_mut(number as usize)?.take()?;
        self.free.push(number);
        Some(value)
    }
}
