//! Writes a sealed cache generation to a level-1 TSM file, converting each series to columns in key order.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use smallvec::SmallVec;

use crate::cache::{Cache, Part, ReusedRows, Walk};
use crate::codec::Temperature;
use crate::disk::Disk;
use crate::error::Result;
use crate::index::active::{ActiveIndex, SeriesPosition, sorted_positions};
use crate::model::{Column, Rows, Version};
use crate::pool::{Charge, Pool};
use crate::task::yield_budget::Pace;
use crate::tsm::{BlockCache, FieldId, FileMeta, TsmWriter};

/// The writer's memory charge is updated once per this many series.
const SERIES_CHARGED: usize = 1024;

/// Writes the generation's rows to a file at `path` and adds the output to `block_cache`. The file is durable
/// on return. Returns `None` if there are no rows.
///
/// Versions in `obsolete_versions` are stripped. Memory is charged to `pool` but may exceed its limit,
/// because only a snapshot can free cache memory.
pub async fn write_snapshot<D: Disk>(
    disk: &D,
    path: &str,
    index: &RefCell<ActiveIndex>,
    sealed: &Rc<RefCell<Cache>>,
    blocks: &Rc<BlockCache>,
    pool: &Pool,
    settled: &Range<Version>,
    pace: &Pace,
) -> Result<Option<FileMeta>> {
    let sorted = sorted_positions(index, pace).await;
    let mut writer = TsmWriter::create(disk, path, Temperature::Hot).await?.keep_in(blocks);
    let versions = sealed.borrow().versions_kept();
    let is_settled = |(min, max): (Version, Version)| settled.contains(&min) && settled.contains(&max);
    let part = Part { with_versions: versions.is_some_and(|versions| !is_settled(versions)), ..Part::ALL };
    let settled = versions.map(|_| settled);
    let (mut rows, mut charge) = (ReusedRows::default(), Charge::new(pool));
    for (at, &position) in sorted.iter().enumerate() {
        if at % SERIES_CHARGED == 0 {
            charge.set(writer.memory_bytes() as u64);
        }
        look_ahead(&index.borrow(), &sealed.borrow(), &sorted[at..]);
        let walk = sealed.borrow().begin_reading(&index.borrow(), position, part, &mut rows);
        let Some(mut walk) = walk else {
            pace.spent(8).await;
            continue;
        };
        writer.begin_series(index.borrow().key(position))?;
        loop {
            read_piece(index, sealed, &mut walk, part, &mut rows, pace).await;
            let is_last = walk.is_at_end();
            if !is_last || rows.has_piece() {
                charge.set(writer.memory_bytes() as u64 + rows.bytes());
            }
            if let Err(error) = write_read(&mut writer, &mut rows, is_last, settled).await {
                writer.abandon().await?;
                return Err(error);
            }
            if is_last {
                break;
            }
        }
    }
    let (version_min, version_max) = sealed.borrow().versions();
    writer.finish(version_min, version_max).await
}

/// Writes the complete chunks in `rows` and, if `is_last` is set, the remaining rows too. Strips the versions
/// in `obsolete_versions`, if given.
async fn write_read<D: Disk>(
    writer: &mut TsmWriter<D>,
    rows: &mut ReusedRows,
    is_last: bool,
    settled: Option<&Range<Version>>,
) -> Result<()> {
    while let Some(mut piece) = rows.take_piece() {
        if let Some(settled) = settled {
            piece.forget_versions(settled);
        }
        write_rows(writer, &piece).await?;
    }
    if !is_last {
        return Ok(());
    }
    if let Some(settled) = settled {
        rows.forget_versions(settled);
    }
    write_rows(writer, rows).await
}

/// The prefetch distance, in series.
const AHEAD: usize = 8;

/// Prefetches upcoming series into the CPU cache, because key order is unrelated to memory order. `sorted`
/// starts with the series that is read next.
pub(super) fn look_ahead(index: &ActiveIndex, sealed: &Cache, sorted: &[SeriesPosition]) {
    if let Some(&position) = sorted.get(2 * AHEAD) {
        index.prefetch_entry(position);
        sealed.prefetch_list(position);
    }
    if let Some(&position) = sorted.get(AHEAD) {
        index.prefetch_key(position);
        sealed.prefetch_rows(position);
    }
}

/// Reads until a chunk is complete or the series ends, yielding periodically.
pub(crate) async fn read_piece(
    index: &RefCell<ActiveIndex>,
    cache: &RefCell<Cache>,
    walk: &mut Walk,
    part: Part<'_>,
    rows: &mut ReusedRows,
    pace: &Pace,
) {
    loop {
        pace.spent(100 + walk.take_spent_ns()).await;
        if walk.is_at_end() || rows.has_piece() {
            return;
        }
        cache.borrow().read_on(&index.borrow(), walk, part, rows);
    }
}

/// Appends rows to the writer's current series. A column whose values were all replaced or deleted is omitted
/// from the file's schema, where its type could take precedence over the type that has the values.
pub(super) async fn write_rows<D: Disk>(writer: &mut TsmWriter<D>, rows: &Rows) -> Result<()> {
    let columns: SmallVec<[(FieldId, &Column); 16]> = rows
        .fields
        .iter()
        .zip(&rows.columns)
        .filter(|(_, column)| column.has_values())
        .map(|(field, column)| (writer.field(&field.name, field.field_type), column))
        .collect();
    writer.write_rows(&rows.times, &columns).await
}

/// Estimates the cost of decoding or merging `rows` in yield budget units, at about 10 ns per value.
pub(super) fn work_of(rows: &Rows) -> u64 {
    256 + 10 * (rows.len() as u64) * (rows.columns.len() as u64 + 1)
}
