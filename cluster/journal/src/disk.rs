//! The disk operations of the journal, behind a trait so that tests can inject faults. This layer never caches, retries or orders
//! operations: the journal does that. It only waits when too many files are open.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotte_cluster_process::descriptors::retry_on_shortage;

/// A new segment is filled with zeroes in chunks of this size. Newer kernels cache a file in units as large as its first writes,
/// and each later append makes a whole unit dirty.
const ZERO_CHUNK: usize = 4 * 1024;
/// The zeroes are synced in pieces of this size. Commits would wait behind one sync of a whole segment, at all replicas at once.
const SYNC_BYTES: u64 = 1 << 20;

/// One directory of files.
pub(super) trait Disk: Send + Sync {
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates an empty file for reading and writing. Fails if the name exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes creations, renames and removals durable.
    fn sync_dir(&self) -> io::Result<()>;
    /// Bytes that an unprivileged process may still allocate.
    fn free_bytes(&self) -> io::Result<u64>;
}

/// One open file. Writes are durable after `sync_data` only.
pub(super) trait DiskFile: Send + Sync {
    fn len(&self) -> io::Result<u64>;
    /// Fills `buf` from `offset`; fails when the file is shorter.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes a prefix of `buf`, at least one byte. Returns the number of bytes written.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize>;
    /// Gives the file `len` bytes of real blocks. While `is_awaited` is not set, it leaves the disk to others in between.
    fn allocate(&self, len: u64, is_awaited: &AtomicBool) -> io::Result<()>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    fn sync_data(&self) -> io::Result<()>;
    /// Makes the next reads of the first bytes come from the disk.
    fn bypass_cache(&self, _bytes: u64) {}
}

/// A directory in the real file system.
pub(super) struct RealDisk {
    dir: PathBuf,
    /// The open directory, used to sync it and to query the free space.
    handle: File,
}

impl RealDisk {
    /// Opens the directory, creating it when it is missing.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        flotte_cluster_process::dirs::create(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            handle: retry_on_shortage(|| File::open(dir))?,
        })
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in retry_on_shortage(|| std::fs::read_dir(&self.dir))? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true);
        Ok(Arc::new(retry_on_shortage(|| {
            options.open(self.dir.join(name))
        })?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true);
        Ok(Arc::new(retry_on_shortage(|| {
            options.open(self.dir.join(name))
        })?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(&self.handle)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }
}

impl DiskFile for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        FileExt::write_at(self, buf, offset)
    }

    /// Writes zeroes instead of calling `fallocate`, which only reserves blocks. The first write must convert such blocks, so
    /// every fdatasync would also commit the file system's own journal.
    fn allocate(&self, len: u64, is_awaited: &AtomicBool) -> io::Result<()> {
        // XFS allocates far ahead of a write that extends a file, and keeps that space while the file is open.
        self.set_len(len)?;
        let zeroes = vec![0; ZERO_CHUNK];
        let mut offset = 0;
        while offset < len {
            let piece =
                usize::try_from(len - offset).map_or(ZERO_CHUNK, |left| left.min(ZERO_CHUNK));
            write_all_at(self, &zeroes[..piece], offset).map_err(|(_, error)| error)?;
            offset += piece as u64;
            if offset % SYNC_BYTES == 0 && !is_awaited.load(Ordering::Relaxed) {
                self.sync_data()?;
            }
        }
        self.sync_all()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        Self::set_len(self, len)
    }

    fn sync_data(&self) -> io::Result<()> {
        Self::sync_data(self)
    }

    fn bypass_cache(&self, bytes: u64) {
        flotte_cluster_process::scrub::bypass_cache(self, bytes);
    }
}

/// Writes all of `buf`; an error comes with the number of bytes that were written before it.
pub(super) fn write_all_at(
    file: &dyn DiskFile,
    buf: &[u8],
    offset: u64,
) -> Result<(), (usize, io::Error)> {
    let mut written = 0;
    while written < buf.len() {
        match file.write_at(&buf[written..], offset + written as u64) {
            Ok(0) => return Err((written, io::ErrorKind::WriteZero.into())),
            Ok(count) => written += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err((written, error)),
        }
    }
    Ok(())
}
