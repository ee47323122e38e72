//! A session group's storage usage per user. The clients of a user share one copy of its name. There is no lifecycle logic here.

use std::collections::HashMap;
use std::ops::{AddAssign, SubAssign};
use std::sync::Arc;

use foldhash::quality::RandomState;
use parking_lot::Mutex;

/// The storage used by a set of clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Sessions that outlive their connections.
    pub sessions: u64,
    /// Bytes of wills and client ids. Only clients with a will or a durable session count.
    pub bytes: u64,
}

/// Storage usage per user. It has its own lock: every CONNECT reads it and must not wait while a snapshot copies the clients.
#[derive(Debug, Default)]
pub struct Users(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// The usage and the number of clients, for each user that has clients.
    named: HashMap<Arc<str>, (Usage, usize), RandomState>,
    /// The usage of clients without a user.
    nobody: Usage,
    all: Usage,
    /// The users with the most sessions and the most bytes. After one has shrunk, another takes its place with its next client.
    largest: [(Option<Arc<str>>, u64); 2],
}

impl Table {
    /// Notes that a user's usage has grown to `sum`.
    fn rank(&mut self, user: Option<&Arc<str>>, sum: Usage) {
        for ((largest, most), value) in self.largest.iter_mut().zip([sum.sessions, sum.bytes]) {
            if largest.as_ref() == user {
                *most = value;
            } else if value > *most {
                (*largest, *most) = (user.cloned(), value);
            }
        }
    }
}

impl Users {
    /// Adds a client's usage. Returns the copy of the user name that all clients of the user share.
    pub fn add(&self, user: Option<Arc<str>>, usage: Usage) -> Option<Arc<str>> {
        let mut table = self.0.lock();
        table.all += usage;
        let Some(name) = user else {
            table.nobody += usage;
            let sum = table.nobody;
            table.rank(None, sum);
            return None;
        };
        let known = table.named.get_key_value(&name);
        let name = known.map_or(name, |(known, _)| Arc::clone(known));
        let (sum, clients) = table.named.entry(Arc::clone(&name)).or_default();
        *sum += usage;
        *clients += 1;
        let sum = *sum;
        table.rank(Some(&name), sum);
        Some(name)
    }

    /// Subtracts a client's usage.
    pub fn remove(&self, user: Option<&str>, usage: Usage) {
        let mut table = self.0.lock();
        table.all -= usage;
        for ((largest, most), less) in table.largest.iter_mut().zip([usage.sessions, usage.bytes]) {
            if largest.as_deref() == user {
                *most = most.saturating_sub(less);
            }
        }
        let Some(name) = user else {
            return table.nobody -= usage;
        };
        if let Some((sum, clients)) = table.named.get_mut(name) {
            *sum -= usage;
            *clients -= 1;
            if *clients == 0 {
                table.named.remove(name);
            }
        }
    }

    /// The users with the most sessions and with the most bytes. `None` stands for the clients without a user.
    pub fn largest(&self) -> [Option<Arc<str>>; 2] {
        self.0.lock().largest.clone().map(|(user, _)| user)
    }

    /// The usage of a user's clients. `None` selects the clients without a user.
    pub fn of(&self, user: Option<&str>) -> Usage {
        let table = self.0.lock();
        match user {
            Some(name) => table
                .named
                .get(name)
                .map_or(Usage::default(), |(sum, _)| *sum),
            None => table.nobody,
        }
    }

    /// The usage of all clients.
    pub fn all(&self) -> Usage {
        self.0.lock().all
    }
}

impl Usage {
    /// Means "unlimited" when used as a limit.
    pub const MAX: Usage = Usage {
        sessions: u64::MAX,
        bytes: u64::MAX,
    };

    /// Returns the rest of this limit after subtracting `used`.
    pub fn without(self, used: Usage) -> Usage {
        Usage {
            sessions: self.sessions.saturating_sub(used.sessions),
            bytes: self.bytes.saturating_sub(used.bytes),
        }
    }

    /// Tells whether (sessions, bytes) stay within `max` if `self` replaces `had` in the total `used`. A usage that does not grow
    /// always fits.
    pub(super) fn fits(
        self,
        used: Usage,
        had: Usage,
        max: Option<flotte_proto::Usage>,
    ) -> (bool, bool) {
        let max = max.map_or(Usage::MAX, Usage::from);
        let fits = |has: u64, used: u64, had: u64, max: u64| has <= had || used - had + has <= max;
        (
            fits(self.sessions, used.sessions, had.sessions, max.sessions),
            fits(self.bytes, used.bytes, had.bytes, max.bytes),
        )
    }
}

impl From<flotte_proto::Usage> for Usage {
    fn from(usage: flotte_proto::Usage) -> Self {
        Usage {
            sessions: usage.sessions,
            bytes: usage.bytes,
        }
    }
}

impl From<Usage> for flotte_proto::Usage {
    fn from(usage: Usage) -> Self {
        flotte_proto::Usage {
            sessions: usage.sessions,
            bytes: usage.bytes,
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Usage) {
        self.sessions += other.sessions;
        self.bytes += other.bytes;
    }
}

impl SubAssign for Usage {
    fn sub_assign(&mut self, other: Usage) {
        self.sessions -= other.sessions;
        self.bytes -= other.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_tracked_while_they_have_stored_data() {
        let users = Users::default();
        let one = |bytes| Usage { sessions: 1, bytes };
        let ann = users.add(Some("ann".into()), one(5));
        let again = users.add(Some("ann".into()), one(7));
        assert!(ann.zip(again).is_some_and(|(a, b)| Arc::ptr_eq(&a, &b)));
        users.add(None, one(1));
        let both = Usage {
            sessions: 2,
            bytes: 12,
        };
        assert_eq!((users.of(Some("ann")), users.of(None)), (both, one(1)));
        assert_eq!(users.all().bytes, 13);
        users.remove(Some("ann"), one(5));
        users.remove(Some("ann"), one(7));
        assert_eq!(users.of(Some("ann")), Usage::default());
        assert!(users.0.lock().named.is_empty());
        assert_eq!(users.all(), one(1));
    }
}
