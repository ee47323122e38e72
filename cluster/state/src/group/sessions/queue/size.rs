//! The size of some copies, as the limits of a queue count it.

use std::ops::{Add, Sub};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    pub copies: u64,
    pub bytes: u64,
}

impl Size {
    pub fn one(bytes: u64) -> Self {
        Self { copies: 1, bytes }
    }

    /// This many copies, or this many KiB.
    pub fn limit(copies: u64) -> Self {
        Self {
            copies,
            bytes: copies << 10,
        }
    }

    pub fn reaches(self, limit: Self) -> bool {
        self.copies >= limit.copies || self.bytes >= limit.bytes
    }

    pub fn covers(self, least: Self) -> bool {
        self.copies >= least.copies && self.bytes >= least.bytes
    }

    pub fn exceeds(self, limit: Self) -> bool {
        self.copies > limit.copies || self.bytes > limit.bytes
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            copies: self.copies + other.copies,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Sub for Size {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            copies: self.copies - other.copies,
            bytes: self.bytes - other.bytes,
        }
    }
}
