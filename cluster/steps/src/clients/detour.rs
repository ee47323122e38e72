//! Keeps the order of a node's messages while a shared queue gets lanes. At first they take the *detour*: they go to the home
//! group, which knows the fences and keys, and from there on to their lanes. Later they go direct, but not before the home group
//! has answered all earlier ones.

/// The messages of one node for one shared queue.
#[derive(Debug)]
pub struct Detour<T> {
    /// The messages that the home group has not answered. A release counts as one.
    open: usize,
    /// Their publishers must wait for the home group, so there are few.
    held: Vec<T>,
    /// Set from the first held message until the last one is sent.
    is_holding: bool,
}

impl<T> Default for Detour<T> {
    fn default() -> Self {
        Self {
            open: 0,
            held: Vec::new(),
            is_holding: false,
        }
    }
}

impl<T> Detour<T> {
    /// Tells whether a message may be sent now. Otherwise this keeps what `held` returns. Each message that is sent `via_home` needs
    /// a call of [`Detour::handle_answer`]. That includes a queue without lanes, which may have got them meanwhile.
    pub fn admit(&mut self, via_home: bool, held: impl FnOnce() -> T) -> bool {
        self.is_holding |= !via_home && self.open > 0;
        if self.is_holding {
            self.held.push(held());
        } else {
            self.open += usize::from(via_home);
        }
        !self.is_holding
    }

    /// Adds an item behind the held messages. Drops it if there are none.
    pub fn follow_held(&mut self, item: T) {
        self.held.extend(self.is_holding.then_some(item));
    }

    pub fn is_holding(&self) -> bool {
        self.is_holding
    }

    /// The home group has answered a message, and that has gone on to its lane. If this returns held messages, send them direct,
    /// and call it again.
    pub fn handle_answer(&mut self) -> Option<Vec<T>> {
        if self.open == 1 && !self.held.is_empty() {
            return Some(std::mem::take(&mut self.held));
        }
        self.open -= 1;
        self.is_holding &= self.open > 0;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_direct_message_passes_one_on_the_detour_or_a_held_one() {
        let mut detour = Detour::default();
        assert!(detour.admit(true, || 1) && detour.admit(true, || 2));
        detour.follow_held(0);
        assert!(!detour.admit(false, || 3));
        assert!(!detour.admit(true, || 4), "or the hold would never end");
        assert_eq!(detour.handle_answer(), None);
        assert_eq!(detour.handle_answer(), Some(vec![3, 4]));
        assert!(!detour.admit(false, || 5), "3 and 4 may not be sent yet");
        detour.follow_held(6);
        assert_eq!(detour.handle_answer(), Some(vec![5, 6]));
        assert_eq!(detour.handle_answer(), None);
        assert!(detour.admit(false, || 7) && detour.admit(false, || 8));
    }
}
