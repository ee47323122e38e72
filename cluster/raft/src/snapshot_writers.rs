//! Writers for snapshot files: one computes the checksum, the other syncs the file as it grows. Neither interprets the data.

use std::fs::File;
use std::io::{self, Write};

/// A file is synced whenever it has grown by this much. One large sync would delay the journal, which uses the same disk.
const SYNC_BYTES: u64 = 2 << 20;

/// Tells whether a file that grew from `before` to `after` bytes is due for a sync. See [`SYNC_BYTES`].
pub fn passes_sync(before: u64, after: u64) -> bool {
    before / SYNC_BYTES != after / SYNC_BYTES
}

/// A writer that syncs the file at intervals, not only at the end.
pub struct SyncingWriter<'a> {
    file: &'a File,
    written: u64,
}

impl<'a> SyncingWriter<'a> {
    /// Starts at the beginning of `file`.
    pub fn new(file: &'a File) -> Self {
        Self { file, written: 0 }
    }
}

impl Write for SyncingWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let written = self.file.write(data)?;
        let after = self.written + written as u64;
        if passes_sync(self.written, after) {
            self.file.sync_data()?;
        }
        self.written = after;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A writer that computes the CRC-32 of its data.
pub struct CrcWriter<W> {
    pub inner: W,
    pub crc: crc32fast::Hasher,
}

impl<W: Write> Write for CrcWriter<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(data)?;
        self.crc.update(&data[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
