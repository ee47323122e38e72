//! Reads a queue from any place on, without loading its chunks into the state.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::{Queue, QueueEntry, Segment, Stored};
use crate::cow_deque::CowDeque;

/// The unsettled messages of a queue at one moment, with their sequence numbers. It blocks while it reads a chunk.
#[derive(Debug, Default)]
pub struct Listing {
    from: u64,
    /// The sequence number of the first copy in `run`.
    next: u64,
    run: CowDeque<QueueEntry>,
    /// The run behind the chunk that `run` was read from.
    behind: Option<CowDeque<QueueEntry>>,
    later: VecDeque<Segment>,
}

impl Queue {
    pub fn listing(&self, from: u64) -> Listing {
        Listing {
            from,
            next: self.first,
            run: self.copies.clone(),
            behind: None,
            later: self.segments().cloned().collect(),
        }
    }
}

impl Iterator for Listing {
    type Item = io::Result<(u64, Arc<Stored>)>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let place = self.from.saturating_sub(self.next) as usize;
            if let Some(copy) = self.run.get(place) {
                let sequence = self.next + place as u64;
                self.from = sequence + 1;
                match &copy.message {
                    Some(message) => return Some(Ok((sequence, Arc::clone(message)))),
                    None => continue,
                }
            }
            self.next += std::mem::take(&mut self.run).len() as u64;
            if let Some(run) = self.behind.take() {
                self.run = run;
                continue;
            }
            let Segment { chunk, run, .. } = self.later.pop_front()?;
            self.behind = Some(run);
            if self.next + chunk.summary.copies <= self.from {
                self.next += chunk.summary.copies;
                continue;
            }
            match chunk.read() {
                Ok(copies) => copies.for_each(|copy| self.run.push_back(copy)),
                Err(error) => {
                    *self = Self::default();
                    return Some(Err(error));
                }
            }
        }
    }
}
