//! Estimates the time and the disk space that an import needs, and finds corrupt TSM indexes. Backup archives
//! are not checked until they are unpacked.

use std::path::Path;
use std::time::Duration;

use super::source::SourceGroup;
use crate::common::plan::{Line, Plan};
use crate::common::units::{format_duration, format_size};
use crate::tsm1::Corruption;
use crate::tsm1::tsm_file::TsmFile;

/// A conservative import rate per core: 8 million values, which take about a byte each if they compress well.
const BYTES_PER_SECOND: u64 = 8_000_000;

/// The size of the new files relative to the source, in percent. Most data shrinks to less than half, but
/// random values do not compress, and each shard group also gets an index.
const SIZE_PERCENT: u64 = 125;

/// Allowance for the directories and small files of a shard group.
const GROUP_OVERHEAD_BYTES: u64 = 256 << 10;

/// Returns the number of tasks that run at once.
pub(super) fn worker_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// `free_bytes` is the target's free disk space, if that is known.
pub(super) fn plan(groups: &[&SourceGroup], free_bytes: Option<u64>, plan: &mut Plan) {
    let files = groups.iter().flat_map(|group| &group.shards).flat_map(|shard| &shard.tsm);
    plan.extend(Line::Missing, files.filter_map(|path| Some(check_index(path).err()?.to_string())));
    let (mut data_bytes, mut task_bytes) = (0u64, Vec::new());
    for group in groups {
        let converted = group.bytes().saturating_mul(SIZE_PERCENT) / 100 + GROUP_OVERHEAD_BYTES;
        data_bytes = data_bytes.saturating_add(converted);
        task_bytes
            .push(group.shards.iter().map(|shard| shard.unpacked_bytes).fold(converted, u64::saturating_add));
    }
    task_bytes.sort_unstable();
    let work_bytes = task_bytes.into_iter().rev().take(worker_count()).fold(0, u64::saturating_add);
    let time =
        format_duration(Duration::from_secs(data_bytes / BYTES_PER_SECOND / worker_count() as u64 + 1));
    let [data, work] = [data_bytes, work_bytes].map(format_size);
    let text = format!("needs up to {data} per replica, {work} in the work directory, and about {time}");
    plan.push(Line::Note, text);
    let warning = |free| format!("the target may run out of disk space; {} is free", format_size(free));
    plan.extend(Line::Note, free_bytes.filter(|free| *free < data_bytes).map(warning));
}

fn check_index(path: &Path) -> Result<(), Corruption> {
    let file = TsmFile::open(path)?;
    let mut keys = file.keys();
    while keys.next()? {}
    Ok(())
}
