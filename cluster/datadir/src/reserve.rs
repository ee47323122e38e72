//! A file that only reserves disk space. Other programs may fill the volume completely, but a node needs some space to start. The
//! rest of the reserve is lent to snapshots, which then free more space.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

/// File name in the data directory.
const NAME: &str = "reserve";
/// Full size of the file. Capped at a sixteenth of the volume.
const BYTES: u64 = 16 << 20;
/// The space that a node needs to start. A smaller file is useless.
const BYTES_MIN: u64 = 4 << 20;

/// Grows the file towards its full size for a volume of `total` bytes, by at most `spare`. The space needed for a start takes
/// priority over `spare`. On file systems without `fallocate`, no space is reserved.
pub(super) fn keep(dir: &Path, free: u64, total: u64, spare: u64) -> io::Result<()> {
    let path = dir.join(NAME);
    let present = std::fs::metadata(&path).map_or(0, |file| file.len());
    let least = if free >= 2 * BYTES_MIN { BYTES_MIN } else { 0 };
    let wanted = BYTES.min(total / 16).min(least.max(present + spare));
    // Growing by less than a quarter is not worth a write.
    if wanted < BYTES_MIN || wanted < present + present / 4 {
        return Ok(());
    }
    let mut options = OpenOptions::new();
    let file = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)?;
    match fallocate(&file, FallocateFlags::empty(), 0, wanted) {
        Ok(()) => Ok(()),
        // Set the length anyway, so later calls do not retry.
        Err(rustix::io::Errno::OPNOTSUPP) => file.set_len(wanted),
        Err(error) => {
            std::fs::remove_file(&path)?;
            Err(error.into())
        }
    }
}

/// Shrinks the file to the size needed for a start, if that frees at least `bytes`. Returns whether it did.
pub(super) fn lend(dir: &Path, bytes: u64) -> io::Result<bool> {
    let path = dir.join(NAME);
    let present = std::fs::metadata(&path).map_or(0, |file| file.len());
    let is_enough = present >= BYTES_MIN + bytes;
    if is_enough {
        let file = OpenOptions::new().write(true).open(&path)?;
        file.set_len(BYTES_MIN)?;
    }
    Ok(is_enough)
}

/// Deletes the file to free all its space. Returns whether the file existed.
pub(super) fn spend(dir: &Path) -> io::Result<bool> {
    match std::fs::remove_file(dir.join(NAME)) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn the_reserve_grows_with_free_space_and_holds_it_until_spent() {
        const MB: u64 = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let kept = |spare| {
            keep(dir.path(), spare, 200 * MB, spare).unwrap();
            let file = std::fs::metadata(dir.path().join(NAME));
            file.map_or(0, |file| {
                assert!(file.blocks() * 512 >= file.len(), "its blocks are real");
                file.len()
            })
        };
        assert_eq!((kept(3 * MB), kept(5 * MB)), (0, 5 * MB));
        assert_eq!((kept(MB), kept(100 * MB)), (5 * MB, 200 * MB / 16));
        assert_eq!(kept(0), 200 * MB / 16);
        assert!(!lend(dir.path(), 9 * MB).unwrap(), "not enough to lend");
        assert_eq!(kept(0), 200 * MB / 16);
        assert!(lend(dir.path(), 8 * MB).unwrap());
        assert_eq!(kept(0), 4 * MB, "enough is left to start");
        assert!(spend(dir.path()).unwrap());
        assert!(!spend(dir.path()).unwrap());
    }
}
