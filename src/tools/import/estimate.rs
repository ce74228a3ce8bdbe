//! Estimates the number of values in a source from its TSM indexes, and detects corrupt indexes. Backup
//! archives are not checked until they are unpacked. Also estimates the disk space that an import needs.

use std::path::Path;

use super::source::SourceGroup;
use crate::tsm1::Corruption;
use crate::tsm1::block::{Block, Decoder};
use crate::tsm1::tsm_file::{ReadAheadBuffer, TsmFile};

/// Values in a full block. All blocks of a key except the last are assumed to be full.
const BLOCK_VALUES: u64 = 1000;

/// The number of keys per file whose last block is decoded, to estimate how many values a last block holds on
/// average.
const SAMPLES: u64 = 64;

/// The size of the new files relative to the source, in percent. Most data shrinks to less than half, but
/// random values do not compress, and each shard group also gets an index.
const SIZE_PERCENT: u64 = 125;

/// Allowance for the directories and small files of a shard group.
const GROUP_OVERHEAD_BYTES: u64 = 256 << 10;

/// Upper estimates of the disk space that an import needs.
pub(crate) struct Space {
    /// For one replica of the data.
    pub data_bytes: u64,
    /// For the tasks that run at once.
    pub work_bytes: u64,
}

pub(crate) fn estimate_space(groups: &[SourceGroup], workers: usize) -> Space {
    let (mut data_bytes, mut task_bytes) = (0u64, Vec::new());
    for group in groups.iter().filter(|group| !group.is_empty()) {
        let converted = group.bytes().saturating_mul(SIZE_PERCENT) / 100 + GROUP_OVERHEAD_BYTES;
        data_bytes = data_bytes.saturating_add(converted);
        let unpacked = group.shards.iter().map(|shard| shard.unpacked_bytes);
        task_bytes.push(unpacked.fold(converted, u64::saturating_add));
    }
    task_bytes.sort_unstable();
    Space { data_bytes, work_bytes: task_bytes.into_iter().rev().take(workers).fold(0, u64::saturating_add) }
}

#[derive(Debug, Default)]
pub(crate) struct Estimate {
    pub values: u64,
    pub corruptions: Vec<Corruption>,
}

pub(crate) fn estimate_size(groups: &[SourceGroup]) -> Estimate {
    let mut estimate = Estimate::default();
    for path in groups.iter().flat_map(|group| &group.shards).flat_map(|shard| &shard.tsm) {
        match estimate_values(path) {
            Ok(values) => estimate.values += values,
            Err(corruption) => estimate.corruptions.push(corruption),
        }
    }
    estimate
}

fn estimate_values(path: &Path) -> Result<u64, Corruption> {
    let (file, mut buffer, mut times) = (TsmFile::open(path)?, ReadAheadBuffer::default(), Vec::new());
    let mut keys = file.keys();
    let (mut full_blocks, mut key_count, mut sampled) = (0, 0, 0);
    while keys.next()? {
        full_blocks += keys.entries.len() as u64 - 1;
        key_count += 1;
        if let Some(entry) = keys.entries.last().filter(|_| key_count <= SAMPLES) {
            // Ignore corrupt blocks here, because the import reports them.
            let block = buffer.block(&file, entry).ok().and_then(|bytes| Block::open(bytes).ok());
            let read = block.map(|block| Decoder::default().times(block.times, &mut times));
            sampled += u64::from(read.is_some_and(|read| read.is_ok()));
        }
    }
    Ok(full_blocks * BLOCK_VALUES + key_count * times.len() as u64 / sampled.max(1))
}
