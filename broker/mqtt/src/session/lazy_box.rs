//! Lazy allocation for state that most sessions never need.

/// A value that takes only one pointer until the first write.
#[derive(Debug)]
pub(super) struct LazyBox<T>(Option<Box<T>>);

impl<T> LazyBox<T> {
    pub(super) const fn new() -> Self {
        Self(None)
    }

    pub(super) fn get(&self) -> Option<&T> {
        self.0.as_deref()
    }

    pub(super) fn get_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Drops the value and frees its memory.
    pub(super) fn clear(&mut self) {
        self.0 = None;
    }
}

impl<T: Default> LazyBox<T> {
    /// Returns the value, creating it if needed.
    pub(super) fn made(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

impl<T> Default for LazyBox<T> {
    fn default() -> Self {
        Self::new()
    }
}
