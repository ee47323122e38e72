//! Records where the journal begins and how far it reaches, so that a start notices lost files. The values are in the names of
//! empty files, because a rename is atomic and works on a full disk.
//!
//! `FLOOR.floor` names the last record that was durable when the journal was last opened or dropped segments. `FLOOR-SEGMENT.first`
//! also names the oldest segment that was needed then. Older versions rename only the first file, which makes the second outdated.

use std::io;

use super::disk::Disk;
use super::error::is_full;

/// The values in the two names. Each is `None` while its file is missing.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Bounds {
    floor: Option<u64>,
    first: Option<(u64, u64)>,
}

impl Bounds {
    /// Notes a file of the directory.
    pub(super) fn handle_name(&mut self, name: &str) {
        let number = |digits: &str| {
            u64::from_str_radix(digits, 16)
                .ok()
                .filter(|_| digits.len() == 16)
        };
        self.floor = self.floor.max(name.strip_suffix(".floor").and_then(number));
        let pair = name
            .strip_suffix(".first")
            .and_then(|stem| stem.split_once('-'));
        self.first = self
            .first
            .max(pair.and_then(|(floor, segment)| number(floor).zip(number(segment))));
    }

    /// All records up to this sequence were durable.
    pub(super) fn floor(&self) -> u64 {
        self.floor.unwrap_or(0)
    }

    /// The oldest segment that must exist, if that is known.
    pub(super) fn first_segment(&self) -> Option<u64> {
        let (floor, segment) = self.first?;
        (floor >= self.floor()).then_some(segment)
    }

    /// Stores both values durably. Call it before any segment below `first_segment` is dropped.
    pub(super) fn raise(
        &mut self,
        disk: &dyn Disk,
        floor: u64,
        first_segment: u64,
    ) -> io::Result<()> {
        let floor = floor.max(self.floor());
        let floor_name = |floor: u64| format!("{floor:016x}.floor");
        set_name(disk, self.floor.map(floor_name), &floor_name(floor))?;
        self.floor = Some(floor);
        let first_name =
            |(floor, segment): (u64, u64)| format!("{floor:016x}-{segment:016x}.first");
        let first = (floor, first_segment);
        match set_name(disk, self.first.map(first_name), &first_name(first)) {
            Ok(()) => self.first = Some(first),
            // The journal of an older version must open on a full disk.
            Err(error) if self.first.is_none() && is_full(&error) => {}
            Err(error) => return Err(error),
        }
        disk.sync_dir()
    }
}

/// Renames an empty file, or creates it if it is missing.
fn set_name(disk: &dyn Disk, old: Option<String>, new: &str) -> io::Result<()> {
    let renamed = match old {
        Some(old) if old == new => Ok(()),
        Some(old) => disk.rename(&old, new),
        None => Err(io::ErrorKind::NotFound.into()),
    };
    match renamed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(new).map(drop),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_segment_is_unknown_after_an_older_version_has_raised_the_floor() {
        let mut bounds = Bounds::default();
        bounds.handle_name("0000000000000010-0000000000000002.first");
        bounds.handle_name("0000000000000010.floor");
        assert_eq!((bounds.floor(), bounds.first_segment()), (16, Some(2)));
        bounds.handle_name("0000000000000011.floor");
        assert_eq!((bounds.floor(), bounds.first_segment()), (17, None));
    }
}
