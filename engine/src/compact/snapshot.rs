//! A sealed cache generation → one level-1 TSM file: series in the order of their keys, each brought to columns.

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
use crate::pace::Pace;
use crate::pool::{Charge, Pool};
use crate::tsm::{BlockCache, FieldId, FileMeta, TsmWriter};

/// Series after which it is seen what the writer holds.
const SERIES_CHARGED: usize = 1024;

/// Writes the generation's rows as the file `path`, known to `blocks`; durable and named when it answers, `None` when there
/// are no rows. Versions within `settled` are left out. What it holds is charged to `pool`, and may exceed it: without a
/// snapshot nothing gets room.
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

/// Writes the pieces that are whole; at the end of the series all rows. Versions within `settled` are left out, if there are
/// any.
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

/// Series read before those that are asked for now.
const AHEAD: usize = 8;

/// Asks for the memory of the series that are read soon; `sorted` begins with the one that is read next. In the order of
/// their keys each lies elsewhere.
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

/// Reads on until a piece of the series is whole, or all of it, giving way in between.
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

/// Adds rows to the writer's series. A column whose values were all replaced or deleted stays out of the file's
/// schema, where its type could take precedence over the one that has the values.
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

/// Units of work (see [`Pace`]) that decoding rows takes, and putting them together: about 10 ns a value.
pub(super) fn work_of(rows: &Rows) -> u64 {
    256 + 10 * (rows.len() as u64) * (rows.columns.len() as u64 + 1)
}
