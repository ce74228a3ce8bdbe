//! Writes a sealed cache generation (cached rows set aside for writing to a file) to a level-1 TSM file.
//! Series are visited in key order and converted to columns in *chunks* of bounded size.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use smallvec::SmallVec;
use tidemark_memory::Pool;

use crate::cache::{Cache, ReadProgress, ReadSelection, SeriesReader};
use crate::codec::{Encodings, Format};
use crate::data::{Column, Rows, Version};
use crate::disk::Disk;
use crate::error::Result;
use crate::index::active::{ActiveIndex, SeriesIndex, sorted_positions};
use crate::task::YieldBudget;
use crate::tsm::{BlockCache, FieldId, FileMeta, TsmWriter};

/// The writer's memory charge is updated once per this many series.
const CHARGE_INTERVAL_SERIES: usize = 1024;

/// Writes the generation's rows to a file at `path` and adds the output to `block_cache`. The file is durable
/// on return. Returns `None` if there are no rows.
///
/// Versions in `obsolete_versions` are stripped. Memory is charged to `pool` but may exceed its limit,
/// because only a snapshot can free cache memory.
pub(crate) async fn write_snapshot<D: Disk>(
    disk: &D,
    path: &str,
    format: Format,
    index: &RefCell<ActiveIndex>,
    sealed: &Rc<RefCell<Cache>>,
    block_cache: &Rc<BlockCache>,
    pool: &Pool,
    obsolete_versions: &Range<Version>,
    yield_budget: &YieldBudget,
) -> Result<Option<FileMeta>> {
    let sorted = sorted_positions(index, yield_budget).await;
    let mut writer = TsmWriter::create(disk, path, Encodings::hot(format)).await?.with_cache(block_cache);
    let versions = sealed.borrow().tracked_version_range();
    let is_obsolete =
        |(min, max): (Version, Version)| obsolete_versions.contains(&min) && obsolete_versions.contains(&max);
    let selection = ReadSelection {
        with_versions: versions.is_some_and(|versions| !is_obsolete(versions)),
        ..ReadSelection::ALL
    };
    let obsolete_versions = versions.map(|_| obsolete_versions);
    let (mut reader, mut rows, mut charge) = (SeriesReader::default(), Rows::default(), pool.empty());
    for (at, &position) in sorted.iter().enumerate() {
        if at % CHARGE_INTERVAL_SERIES == 0 {
            charge.set(writer.memory_bytes() as u64);
        }
        prefetch_series(&index.borrow(), &sealed.borrow(), &sorted[at..]);
        if sealed.borrow().row_count(position) == 0 {
            yield_budget.consume(8).await;
            continue;
        }
        reader.begin(&[&sealed.borrow()], position, selection);
        writer.begin_series(index.borrow().key(position))?;
        loop {
            let is_last = read_chunk(index, sealed, &mut reader, &mut rows, yield_budget).await;
            if !is_last {
                charge.set((writer.memory_bytes() + reader.bytes() + rows.bytes()) as u64);
            }
            if let Some(obsolete_versions) = obsolete_versions {
                rows.strip_versions(obsolete_versions);
            }
            if let Err(error) = write_rows(&mut writer, &rows).await {
                writer.abandon().await?;
                return Err(error);
            }
            if is_last {
                break;
            }
        }
    }
    charge.set(writer.memory_bytes() as u64);
    let (version_min, version_max) = sealed.borrow().version_range();
    writer.finish(version_min, version_max).await
}

/// The prefetch distance, in series.
const PREFETCH_DISTANCE: usize = 8;

/// Prefetches upcoming series into the CPU cache, because key order is unrelated to memory order. `sorted`
/// starts with the series that is read next.
pub(crate) fn prefetch_series(index: &ActiveIndex, sealed: &Cache, sorted: &[SeriesIndex]) {
    if let Some(&position) = sorted.get(2 * PREFETCH_DISTANCE) {
        index.prefetch_entry(position);
        sealed.prefetch_list(position);
    }
    if let Some(&position) = sorted.get(PREFETCH_DISTANCE) {
        index.prefetch_key(position);
        sealed.prefetch_rows(position);
    }
}

/// Replaces `rows` with the next chunk of the reader's series, yielding periodically. Returns whether it is
/// the last.
pub(super) async fn read_chunk(
    index: &RefCell<ActiveIndex>,
    cache: &RefCell<Cache>,
    reader: &mut SeriesReader,
    rows: &mut Rows,
    yield_budget: &YieldBudget,
) -> bool {
    loop {
        let progress = reader.step(&index.borrow(), &[&cache.borrow()], rows);
        yield_budget.consume(reader.take_spent_ns()).await;
        if progress != ReadProgress::Pending {
            return progress == ReadProgress::Done;
        }
    }
}

/// Appends rows to the writer's current series. A column whose values were all replaced or deleted is omitted
/// from the file's schema. Otherwise, if the field also exists with another type, the empty column's type
/// could take precedence.
pub(crate) async fn write_rows<D: Disk>(writer: &mut TsmWriter<D>, rows: &Rows) -> Result<()> {
    let columns: SmallVec<(FieldId, &Column), 16> = rows
        .fields
        .iter()
        .zip(&rows.columns)
        .filter(|(_, column)| column.has_values())
        .map(|(field, column)| (writer.intern_field(&field.name, field.field_type), column))
        .collect();
    writer.write_rows(&rows.times, &columns).await
}

/// Estimates the cost of decoding or merging `rows` in yield budget units, at about 10 ns per value.
pub(super) fn estimate_work(rows: &Rows) -> u64 {
    256 + 10 * (rows.len() as u64) * (rows.columns.len() as u64 + 1)
}
