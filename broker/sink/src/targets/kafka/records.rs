//! Chooses the partition of an item, and encodes the items of a partition as one record batch.

use std::io::{self, Write as _};

use bytes::{BufMut as _, Bytes, BytesMut};
use flotte_api::sinks::KafkaCompression;
use kafka_protocol::records::{
    Compression, NO_PARTITION_LEADER_EPOCH, NO_PRODUCER_EPOCH, NO_PRODUCER_ID, NO_SEQUENCE, Record,
    RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

use crate::batch::Item;

/// More than a record needs beside its key, value and MQTT topic, even in a record batch of its own.
const OVERHEAD_BYTES: usize = 160;

/// Appends the compressed records to a batch.
type Compressor = fn(&[u8], &mut BytesMut) -> io::Result<()>;

/// The same as in Java's producer. Records without a key follow their publisher, so that they keep their order.
pub(super) fn partition_of(item: &Item, partitions: usize) -> usize {
    let key = key_of(item).unwrap_or(&item.stamped.stamp.client);
    (murmur2::murmur2(key.as_bytes(), murmur2::KAFKA_SEED) & 0x7fff_ffff) as usize % partitions
}

/// An upper bound, without compression.
pub(super) fn bytes_of(item: &Item) -> usize {
    let (key, place) = (key_of(item).map_or(0, str::len), item.place.len());
    item.encoded.len() + key + place + item.stamped.message.topic.len() + OVERHEAD_BYTES
}

/// `time_ms` replaces the times of the items.
pub(super) fn encode<'a>(
    items: impl Iterator<Item = &'a Item>,
    compression: Option<KafkaCompression>,
    time_ms: Option<u64>,
) -> io::Result<Bytes> {
    let records = Vec::from_iter(items.zip(0..).map(|(item, at)| Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: NO_PARTITION_LEADER_EPOCH,
        producer_id: NO_PRODUCER_ID,
        producer_epoch: NO_PRODUCER_EPOCH,
        timestamp_type: TimestampType::Creation,
        offset: at.into(),
        // The library writes only the first sequence number. It would begin a new batch where they do not follow the offsets.
        sequence: NO_SEQUENCE + at,
        timestamp: time_ms.unwrap_or(item.stamped.stamp.time_ms) as i64,
        key: key_of(item).map(|key| Bytes::copy_from_slice(key.as_bytes())),
        value: Some(item.encoded.clone()),
        headers: FromIterator::from_iter([
            ("id".into(), Some(item.stamped.id().into())),
            ("topic".into(), Some(item.stamped.message.topic.clone())),
        ]),
    }));
    let options = RecordEncodeOptions {
        version: 2,
        compression: match compression {
            None | Some(KafkaCompression::None) => Compression::None,
            Some(KafkaCompression::Gzip) => Compression::Gzip,
            Some(KafkaCompression::Snappy) => Compression::Snappy,
            Some(KafkaCompression::Lz4) => Compression::Lz4,
            Some(KafkaCompression::Zstd) => Compression::Zstd,
        },
    };
    let mut batch = BytesMut::new();
    let compressor = compressor_of(options.compression).map(|compress| {
        move |plain: &mut BytesMut, batch: &mut BytesMut, _| Ok(compress(plain, batch)?)
    });
    RecordBatchEncoder::encode_with_custom_compression(&mut batch, &records, &options, compressor)
        .map_err(io::Error::other)?;
    Ok(batch.freeze())
}

/// `None` if the protocol's library has the compression.
fn compressor_of(compression: Compression) -> Option<Compressor> {
    match compression {
        Compression::Lz4 => Some(|plain, batch| {
            // Kafka reads only independent blocks.
            let frame = FrameInfo::new()
                .block_mode(BlockMode::Independent)
                .block_size(BlockSize::Max64KB);
            let mut encoder = FrameEncoder::with_frame_info(frame, batch.writer());
            encoder.write_all(plain)?;
            Ok(encoder.try_finish()?)
        }),
        Compression::Zstd => Some(|plain, batch| {
            batch.put_slice(&zstd::bulk::compress(
                plain,
                zstd::DEFAULT_COMPRESSION_LEVEL,
            )?);
            Ok(())
        }),
        Compression::None | Compression::Gzip | Compression::Snappy => None,
    }
}

fn key_of(item: &Item) -> Option<&str> {
    match item.key.as_deref() {
        None => Some(&item.stamped.stamp.client),
        Some("") => None,
        key => key,
    }
}
