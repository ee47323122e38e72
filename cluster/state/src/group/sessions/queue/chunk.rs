//! A run of copies in a file, and the summary that stays in memory.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, Bytes};
use flotte_cluster_chunks::ChunkFile;
use flotte_proto::{ChunkCopy, ChunkPlace, ChunkSummary, ExpiryBand};
use prost::Message as _;
use twox_hash::XxHash3_64;

use super::{QueueEntry, Size, Stage};
use crate::group::sessions::{PayloadFiles, Stored};

/// A summary counts the expiring copies in *bands*, which are ranges of expiry times. A band has at most those copies, and their
/// bytes, divided by this number.
const BANDS: u64 = 8;
/// A chunk is written again when the expired share of its expiring copies, or of their bytes, reaches one in this number.
const REWRITE_PART: u64 = 4;
/// That rewrite waits this long, because the other copies may expire a moment later.
const REWRITE_DELAY_MS: u64 = 2_000;
/// The memory of a chunk without its bands and slots: in its queue, in the store, and in two snapshots.
const MEMORY_BYTES: usize = 512;
/// The same for a chunk in a pack.
pub const PACKED_MEMORY_BYTES: usize = 256;

#[derive(Debug)]
pub struct Chunk {
    pub file: ChunkFile,
    pub summary: ChunkSummary,
    /// `None` if the chunk is the whole file.
    pub packed: Option<Packed>,
}

/// The place of a chunk in a pack.
#[derive(Debug, Clone)]
pub struct Packed {
    pub place: ChunkPlace,
    pub live: LiveBytes,
}

/// The part of `ChunkPlace::pack_bytes` that the queues of one state still hold. The chunks of a pack share this counter. The
/// count of an `Arc` cannot replace it, because snapshots and backups may keep a chunk alive for longer.
pub type LiveBytes = Arc<AtomicU64>;

impl Chunk {
    /// Returns the content and the summary for these copies. Fails if a payload cannot be read from its file.
    /// `is_broadcast` tells which of them get that mark.
    pub(in crate::group::sessions) fn encode<'a>(
        copies: impl Iterator<Item = &'a QueueEntry> + Clone,
        mut refusers: impl Iterator<Item = Vec<u32>>,
        is_broadcast: impl Fn(&Stored) -> bool,
    ) -> io::Result<(Bytes, ChunkSummary)> {
        // Reserve the full size at once. A buffer that grows would leave blocks of many sizes in the allocator.
        let sizes = copies
            .clone()
            .flat_map(|copy| &copy.message)
            .map(|message| message.disk_bytes() as usize + 16);
        let (mut data, mut summary, mut ends) = (
            Vec::with_capacity(sizes.sum()),
            ChunkSummary::default(),
            Vec::new(),
        );
        for copy in copies {
            let stored = copy
                .message
                .as_ref()
                .expect("a copy that fits a chunk has its message");
            let (message, expires_at_ms, since_ms) = (
                stored.publication()?,
                stored.expires_at_ms(),
                stored.since_ms(),
            );
            if summary.copies == 0 {
                summary.oldest_ms = since_ms;
            }
            summary.copies += 1;
            summary.bytes += stored.held_bytes();
            let is_broadcast = is_broadcast(stored);
            summary.broadcast_bytes += stored.held_bytes() * u64::from(is_broadcast);
            summary.has_retained |= message.retain_index != 0;
            for part in [&message.topic, &message.properties, &message.payload] {
                summary.digest =
                    summary.digest.rotate_left(1).wrapping_mul(31) ^ XxHash3_64::oneshot(part);
            }
            if expires_at_ms != 0 {
                ends.push((expires_at_ms, stored.held_bytes()));
            }
            let record = ChunkCopy {
                message: Some(message),
                expires_at_ms,
                since_ms,
                qos: copy.qos.into(),
                retain: copy.retain,
                subscription_ids: copy.ids().to_vec(),
                refusers: refusers.next().unwrap_or_default(),
                is_broadcast,
            };
            record.encode_length_delimited(&mut data)?;
        }
        summary.bands = bands(ends);
        Ok((data.into(), summary))
    }

    /// Reads the copies for a replica that cannot go on without them. Blocks.
    pub fn load(&self) -> io::Result<Vec<ChunkCopy>> {
        self.decode(self.content(ChunkFile::load)?)
    }

    /// Lets the kernel read the content in the background.
    pub fn read_ahead(&self) {
        match &self.packed {
            Some(Packed { place, .. }) => self.file.read_ahead(place.offset, place.bytes),
            None => self.file.read_ahead(0, self.file.id().bytes),
        }
    }

    fn content(
        &self,
        read: fn(&ChunkFile) -> io::Result<Option<Bytes>>,
    ) -> io::Result<Option<Bytes>> {
        let Some(Packed { place, .. }) = &self.packed else {
            return read(&self.file);
        };
        if let Some(data) = self.file.read_part(place.offset, place.bytes, place.hash) {
            return Ok(Some(data));
        }
        let start = place.offset as usize;
        Ok(read(&self.file)?.map(|all| all.slice(start..start + place.bytes as usize)))
    }

    /// Decodes the content of the chunk. For a lost file, it returns placeholders that cannot be sent. They are then counted as
    /// dropped, and the later copies keep their sequence numbers.
    fn decode(&self, data: Option<Bytes>) -> io::Result<Vec<ChunkCopy>> {
        let count = self.summary.copies as usize;
        let Some(mut data) = data else {
            let lost = ChunkCopy {
                message: Some(Stored::lost()),
                since_ms: self.summary.oldest_ms,
                qos: 1,
                ..ChunkCopy::default()
            };
            return Ok(vec![lost; count]);
        };
        for _ in 0..self.packed.as_ref().map_or(0, |one| one.place.skipped) {
            let bytes = prost::decode_length_delimiter(&mut data)?;
            data.advance(bytes.min(data.len()));
        }
        let mut copies = Vec::with_capacity(count);
        for _ in 0..count {
            copies.push(ChunkCopy::decode_length_delimited(&mut data)?);
        }
        Ok(copies)
    }

    /// The chunk of the last `copies` of this one. It needs no new file.
    pub(super) fn rest(&self, copies: &[ChunkCopy]) -> Self {
        let (old, id) = (&self.summary, self.file.id());
        let whole = || Packed {
            place: ChunkPlace {
                bytes: id.bytes,
                hash: id.hash,
                pack_bytes: old.bytes,
                ..ChunkPlace::default()
            },
            live: LiveBytes::default(),
        };
        let mut packed = self.packed.clone().unwrap_or_else(whole);
        packed.place.skipped += (old.copies - copies.len() as u64) as u32;
        let bytes_of = |copy: &ChunkCopy| copy.message.as_ref().map_or(0, Stored::bytes_of);
        // Fixed copies have no bands.
        let expires = |copy: &&ChunkCopy| copy.expires_at_ms != 0 && !old.bands.is_empty();
        let ends = copies.iter().filter(expires);
        let broadcasts = copies.iter().filter(|copy| copy.is_broadcast);
        let summary = ChunkSummary {
            copies: copies.len() as u64,
            bytes: copies.iter().map(bytes_of).sum(),
            broadcast_bytes: broadcasts.map(bytes_of).sum(),
            oldest_ms: copies.first().map_or(0, |copy| copy.since_ms),
            bands: bands(Vec::from_iter(
                ends.map(|copy| (copy.expires_at_ms, bytes_of(copy))),
            )),
            ..old.clone()
        };
        Self {
            file: self.file.clone(),
            summary,
            packed: Some(packed),
        }
    }

    /// Reads the copies for a reader outside the state. Blocks.
    pub(in crate::group::sessions) fn read(
        &self,
    ) -> io::Result<impl Iterator<Item = QueueEntry> + use<>> {
        let mut files = PayloadFiles::default();
        Ok(self
            .decode(self.content(ChunkFile::read)?)?
            .into_iter()
            .map(move |copy| entry_of(copy, &mut files)))
    }

    pub fn size(&self) -> Size {
        Size {
            copies: self.summary.copies,
            bytes: self.summary.bytes,
        }
    }

    /// The size of the first `count` bands.
    pub(super) fn bands_size(&self, count: usize) -> Size {
        let bands = self.summary.bands.iter().take(count);
        bands.fold(Size::default(), |sum, band| {
            sum + Size {
                copies: band.copies,
                bytes: band.bytes,
            }
        })
    }

    /// The state time at which all copies have expired.
    pub fn expired_ms(&self) -> u64 {
        let last = self
            .summary
            .bands
            .last()
            .filter(|_| self.bands_size(usize::MAX) == self.size());
        last.map_or(u64::MAX, |band| band.last_ms)
    }

    /// The state time from which the chunk is dropped, or written again without its expired copies.
    pub(super) fn due_ms(&self) -> u64 {
        let all = self.bands_size(usize::MAX);
        let band = (1..).zip(&self.summary.bands).find(|(count, _)| {
            let expired = self.bands_size(*count);
            expired.copies * REWRITE_PART >= all.copies || expired.bytes * REWRITE_PART >= all.bytes
        });
        band.map_or(u64::MAX, |(_, band)| {
            band.last_ms
                .saturating_add(REWRITE_DELAY_MS)
                .min(self.expired_ms())
        })
    }

    pub fn memory_bytes(&self) -> u64 {
        let fixed = self
            .packed
            .as_ref()
            .map_or(MEMORY_BYTES, |_| PACKED_MEMORY_BYTES);
        (fixed + size_of_val(&self.summary.bands[..]) + size_of_val(&self.summary.slots[..])) as u64
    }

    pub fn disk_bytes(&self) -> u64 {
        let Some(Packed { place, .. }) = &self.packed else {
            return self.file.id().disk_bytes();
        };
        let copies = self.summary.copies;
        u64::from(place.bytes) * copies / (copies + u64::from(place.skipped)).max(1)
    }

    /// What the queues still hold of its pack, if a third of that pack is gone.
    pub fn in_sparse_pack(&self) -> Option<u64> {
        let Packed { place, live } = self.packed.as_ref()?;
        Some(live.load(Ordering::Relaxed)).filter(|live| live * 3 < place.pack_bytes * 2)
    }
}

pub(super) fn entry_of(copy: ChunkCopy, files: &mut PayloadFiles) -> QueueEntry {
    let stored = Stored::expiring(
        &copy.message.unwrap_or_default(),
        copy.expires_at_ms,
        copy.since_ms,
        files,
    );
    QueueEntry {
        message: Some(Arc::new(stored.broadcast_if(copy.is_broadcast).loaded())),
        qos: copy.qos.min(2) as u8,
        retain: copy.retain,
        stage: Stage::Waiting,
        is_assigned: false,
        ..QueueEntry::with_ids(&copy.subscription_ids)
    }
}

/// Divides copies, each given by its expiry and its size.
fn bands(mut ends: Vec<(u64, u64)>) -> Vec<ExpiryBand> {
    ends.sort_unstable();
    let (all_copies, all_bytes) = (
        ends.len() as u64,
        ends.iter().map(|(_, bytes)| bytes).sum::<u64>(),
    );
    let mut bands: Vec<ExpiryBand> = Vec::new();
    for (end_ms, bytes) in ends {
        let fits = |band: &ExpiryBand| {
            (band.copies + 1) * BANDS <= all_copies && (band.bytes + bytes) * BANDS <= all_bytes
        };
        match bands.last_mut() {
            Some(band) if band.first_ms == end_ms || fits(band) => {
                (band.last_ms, band.copies, band.bytes) =
                    (end_ms, band.copies + 1, band.bytes + bytes)
            }
            _ => bands.push(ExpiryBand {
                first_ms: end_ms,
                last_ms: end_ms,
                copies: 1,
                bytes,
            }),
        }
    }
    bands.shrink_to_fit();
    bands
}
