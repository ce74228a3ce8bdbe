//! Block encoding. A block holds up to `BLOCK_ROWS_MAX` rows of a single series. Its columns are divided into
//! *groups*, and the columns of a group share one timestamp column. An *inline* block is small enough to be
//! stored in its index page.
//!
//! A block's data is a sequence of *chunks*, each of which is one encoded column: for each group, the
//! timestamps and then the field columns. The block's entry in the index page holds the metadata needed to
//! read any column on its own. The *layout* lists the groups and their columns, and is stored once per page.
//! The *chunk table* holds lengths, checksums, null counts and statistics.
//!
//! ```text
//! chunk table, per group in layout order
//!   except first group: varint rows · scaled (group min time - block min time)
//!                       · scaled (block max time - group max time)
//!   timestamps:         varint length · [u32 crc32c]
//!   per column:         varint length · [u32 crc32c] · if nullable: varint null count · [statistics]
//! column chunk
//!   if it has nulls:    varint bitmap length · presence bitmap (boolean encoding)
//!   non-null values (see codec)
//! ```
//! The checksum is omitted for empty chunks, and for inline blocks, which the index page's checksum covers.
//! Statistics are omitted for blocks with fewer than [`STATISTICS_ROWS_MIN`] rows, where they would be as
//! large as the values.
//!
//! Columns with a value in at least half of the block's rows form the first group, with a presence bitmap
//! where needed. The rule is then repeated for the remaining columns, over the rows in which any of them has
//! a value.

use tidemark_model::FieldType;

use super::FieldId;
use super::statistics::{self, Statistics};
use crate::checksum;
use crate::codec::varint::{
    put_scaled, put_varint, take_bytes, take_count, take_length, take_scaled, take_u32,
};
use crate::codec::{DecodeError, Encodings, Values, boolean, decode_column, encode_column, timestamp};
use crate::data::{Bitmap, Column, ColumnData, StringColumn};

/// A block is split if its strings exceed this many bytes.
pub(crate) const BLOCK_STRING_BYTES_MAX: usize = 256 << 10;
/// Minimum rows for a block to store column statistics.
pub(crate) const STATISTICS_ROWS_MIN: usize = 32;

/// Decoded rows of a block: strictly increasing timestamps, and one column for each requested field that the
/// block contains.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct BlockRows {
    pub times: Vec<i64>,
    pub columns: Vec<(FieldId, Column)>,
}

/// The groups of a block and the columns in each.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct BlockLayout {
    pub groups: Vec<Vec<ColumnLayout>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ColumnLayout {
    pub field: FieldId,
    pub field_type: FieldType,
    /// True if at least one row of the group has no value.
    pub is_nullable: bool,
}

/// A byte range within a block's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chunk {
    /// Offset from the start of the block.
    pub at: usize,
    pub length: usize,
    /// `None` if the chunk is empty or covered by the index page's checksum.
    pub crc: Option<u32>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ColumnChunk {
    pub layout: ColumnLayout,
    pub chunk: Chunk,
    pub nulls: usize,
    pub statistics: Option<Statistics>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct GroupChunks {
    pub rows: usize,
    pub min_time: i64,
    pub max_time: i64,
    /// The timestamp column that the group's columns share.
    pub times: Chunk,
    pub columns: Vec<ColumnChunk>,
}

impl BlockLayout {
    pub fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.groups.len() as u64);
        for group in &self.groups {
            put_varint(out, group.len() as u64);
            for column in group {
                put_varint(out, u64::from(column.field.0));
                out.push((column.field_type as u8) << 1 | u8::from(column.is_nullable));
            }
        }
    }
}

/// A block's row count and time range, as stored in its index entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockExtent {
    pub rows: usize,
    pub min_time: i64,
    pub max_time: i64,
    pub is_inline: bool,
}

/// Decodes the length and checksum of the chunk at offset `at`, and moves `at` past that chunk.
#[inline(always)]
pub(super) fn take_chunk(bytes: &mut &[u8], is_inline: bool, at: &mut usize) -> Result<Chunk, DecodeError> {
    let length = take_count(bytes, u32::MAX as usize)?;
    let crc = if is_inline || length == 0 { None } else { Some(take_u32(bytes)?) };
    *at += length;
    Ok(Chunk { at: *at - length, length, crc })
}

/// Validates a chunk table and appends it to `groups`. Returns the total length of the block's data.
pub(crate) fn take_chunks<'a>(
    layout: impl Iterator<Item = &'a [ColumnLayout]>,
    extent: BlockExtent,
    bytes: &mut &[u8],
    groups: &mut Vec<GroupChunks>,
) -> Result<usize, DecodeError> {
    let mut at = 0usize;
    for (position, group) in layout.enumerate() {
        let (mut rows, mut min_time, mut max_time) = (extent.rows, extent.min_time, extent.max_time);
        if position > 0 {
            rows = take_count(bytes, extent.rows)?;
            min_time = min_time.wrapping_add(take_scaled(bytes)? as i64);
            max_time = max_time.wrapping_sub(take_scaled(bytes)? as i64);
        }
        let times = take_chunk(bytes, extent.is_inline, &mut at)?;
        let mut columns = Vec::with_capacity(group.len());
        for &column in group {
            let chunk = take_chunk(bytes, extent.is_inline, &mut at)?;
            let nulls = if column.is_nullable { take_count(bytes, rows)? } else { 0 };
            let statistics = if extent.rows < STATISTICS_ROWS_MIN {
                None
            } else {
                statistics::take(column.field_type, (rows - nulls) as u64, bytes)?
            };
            columns.push(ColumnChunk { layout: column, chunk, nulls, statistics });
        }
        groups.push(GroupChunks { rows, min_time, max_time, times, columns });
    }
    Ok(at)
}

/// Appends a chunk table to `out`. Unless the block is inline, every non-empty chunk must have a checksum.
pub(crate) fn put_chunks(groups: &[GroupChunks], extent: BlockExtent, out: &mut Vec<u8>) {
    let put_chunk = |chunk: &Chunk, out: &mut Vec<u8>| {
        put_varint(out, chunk.length as u64);
        if !extent.is_inline && chunk.length > 0 {
            debug_assert!(chunk.crc.is_some(), "BUG: chunk has no checksum");
            out.extend_from_slice(&chunk.crc.unwrap_or(0).to_le_bytes());
        }
    };
    for (position, group) in groups.iter().enumerate() {
        if position > 0 {
            put_varint(out, group.rows as u64);
            put_scaled(out, group.min_time.wrapping_sub(extent.min_time) as u64);
            put_scaled(out, extent.max_time.wrapping_sub(group.max_time) as u64);
        }
        put_chunk(&group.times, out);
        for column in &group.columns {
            put_chunk(&column.chunk, out);
            if column.layout.is_nullable {
                put_varint(out, column.nulls as u64);
            }
            if extent.rows >= STATISTICS_ROWS_MIN {
                let count = (group.rows - column.nulls) as u64;
                statistics::put(column.layout.field_type, column.statistics.as_ref(), count, out);
            }
        }
    }
}

/// Encodes rows of one series into a block. The writer reuses one encoder, and its buffers, for all blocks.
#[derive(Debug, Default)]
pub(crate) struct BlockEncoder {
    encodings: Encodings,
    /// The chunks of the encoded block.
    pub data: Vec<u8>,
    pub layout: BlockLayout,
    pub groups: Vec<GroupChunks>,
    /// The column lists of a group of the previous block, retained to reuse their allocations.
    spare: (Vec<ColumnLayout>, Vec<ColumnChunk>),
}

impl BlockEncoder {
    pub(crate) fn new(encodings: Encodings) -> Self {
        Self { encodings, ..Self::default() }
    }

    /// Encodes rows `from..to`, skipping rows that have no values. Returns the extent of the encoded rows, or
    /// `None` if there are none. The writer decides afterward whether to inline the block.
    pub(crate) fn encode(
        &mut self,
        times: &[i64],
        columns: &[(FieldId, &Column)],
        from: usize,
        to: usize,
    ) -> Option<BlockExtent> {
        self.data.clear();
        // Reuse one group's lists, because most blocks have a single group with the same columns.
        let chunks = self.groups.pop().map(|group| group.columns);
        self.spare = (self.layout.groups.pop().unwrap_or_default(), chunks.unwrap_or_default());
        self.layout.groups.clear();
        self.groups.clear();
        let rows = to - from;
        if !columns.is_empty() && columns.iter().all(|(_, column)| column.present.is_none()) {
            let full_columns = columns.iter().map(|&(field, column)| (field, column, rows));
            self.encode_group(&times[from..to], full_columns, |_| None, from, to);
        } else {
            self.encode_groups(times, columns, from, to)?;
        }
        let first = self.groups.first()?;
        Some(BlockExtent {
            rows: first.rows,
            min_time: first.min_time,
            max_time: first.max_time,
            is_inline: false,
        })
    }

    /// Divides the columns into groups, by the rule in the file header, and encodes each group. Returns
    /// `None` if no column has a value in rows `from..to`.
    fn encode_groups(
        &mut self,
        times: &[i64],
        columns: &[(FieldId, &Column)],
        from: usize,
        to: usize,
    ) -> Option<()> {
        let presence_of = |column: &Column| match &column.present {
            None => Bitmap::filled(to - from, true),
            Some(present) => present.slice(from, to),
        };
        let mut ungrouped: Vec<UngroupedColumn<'_>> = columns
            .iter()
            .map(|&(field, column)| {
                let bits = presence_of(column);
                let count = bits.count();
                (field, column, bits, count)
            })
            .filter(|(_, _, _, count)| *count > 0)
            .collect();
        if ungrouped.is_empty() {
            return None;
        }
        let mut is_first = true;
        while !ungrouped.is_empty() {
            let mut rows = ungrouped[0].2.clone();
            for (_, _, bits, _) in &ungrouped[1..] {
                rows.words.iter_mut().zip(&bits.words).for_each(|(all, word)| *all |= word);
            }
            let row_count = rows.count();
            // Select the columns that have a value in at least half of the rows. The first group always
            // includes every row, because its row count and time range are stored as the block's.
            let mut group_columns: Vec<usize> =
                (0..ungrouped.len()).filter(|&at| ungrouped[at].3 * 2 >= row_count).collect();
            if group_columns.is_empty() && !is_first && ungrouped.len() > BULK_GROUPING_COLUMNS_MIN {
                self.encode_by_presence(times, ungrouped, from, to);
                return Some(());
            }
            if group_columns.is_empty() {
                let fullest = (0..ungrouped.len()).max_by_key(|&at| ungrouped[at].3)?;
                group_columns =
                    (0..ungrouped.len()).filter(|&at| ungrouped[at].2 == ungrouped[fullest].2).collect();
                if !is_first {
                    rows = ungrouped[fullest].2.clone();
                }
            }
            is_first = false;
            let positions: Vec<usize> = rows.ones().collect();
            let group_times: Vec<i64> = positions.iter().map(|&row| times[from + row]).collect();
            let mut group = Vec::with_capacity(group_columns.len());
            let mut presences = Vec::with_capacity(group_columns.len());
            for &at in &group_columns {
                let (field, column, bits, count) = &ungrouped[at];
                group.push((*field, *column, *count));
                let present: Vec<bool> = positions.iter().map(|&row| bits.get(row)).collect();
                presences.push(present);
            }
            self.encode_group(
                &group_times,
                group.into_iter(),
                |at| Some((&presences[at], &ungrouped[group_columns[at]].2)),
                from,
                to,
            );
            let mut at = 0;
            ungrouped.retain(|_| {
                at += 1;
                !group_columns.contains(&(at - 1))
            });
        }
        Some(())
    }

    /// Encodes one group for each set of columns that have identical presence bitmaps.
    fn encode_by_presence(
        &mut self,
        times: &[i64],
        mut columns: Vec<UngroupedColumn<'_>>,
        from: usize,
        to: usize,
    ) {
        columns.sort_by(|(_, _, bits, _), (_, _, others, _)| bits.words.cmp(&others.words));
        let no_nulls = Vec::new();
        for same_presence in columns.chunk_by(|(_, _, bits, _), (_, _, others, _)| bits == others) {
            let group_times: Vec<i64> = same_presence[0].2.ones().map(|row| times[from + row]).collect();
            let group = same_presence.iter().map(|(field, column, _, count)| (*field, *column, *count));
            self.encode_group(&group_times, group, |at| Some((&no_nulls, &same_presence[at].2)), from, to);
        }
    }

    /// Encodes one group. Each item of `columns` includes the column's number of non-null values.
    ///
    /// `presence` takes a column index and returns which rows have a value, in two forms: one flag per row of
    /// the group, and a bitmap over the rows `from..to`. It returns `None` if the column has a value in every
    /// row.
    fn encode_group<'p, 'c>(
        &mut self,
        times: &[i64],
        columns: impl Iterator<Item = (FieldId, &'c Column, usize)>,
        presence: impl Fn(usize) -> Option<(&'p Vec<bool>, &'p Bitmap)>,
        from: usize,
        to: usize,
    ) {
        let at = self.data.len();
        timestamp::encode(times, self.encodings.format, &mut self.data);
        let time_chunk = self.chunk_since(at);
        let (mut layouts, mut chunks) = std::mem::take(&mut self.spare);
        layouts.clear();
        chunks.clear();
        for (position, (field, column, count)) in columns.enumerate() {
            let at = self.data.len();
            let nulls = times.len() - count;
            let bits = presence(position);
            if nulls > 0
                && let Some((present, _)) = bits
            {
                let mut encoded = Vec::new();
                boolean::encode(present, &mut encoded);
                put_varint(&mut self.data, encoded.len() as u64);
                self.data.extend_from_slice(&encoded);
            }
            let gathered;
            let values = match (&column.data, bits.map(|(_, bits)| bits).filter(|_| count < to - from)) {
                (ColumnData::Float(values), None) => Values::Float(&values[from..to]),
                (ColumnData::Integer(values), None) => Values::Integer(&values[from..to]),
                (ColumnData::Unsigned(values), None) => Values::Unsigned(&values[from..to]),
                (ColumnData::Boolean(values), None) => Values::Boolean(&values[from..to]),
                (data, bits) => {
                    gathered = gather(data, bits, from, to);
                    Values::from_column(&gathered)
                }
            };
            encode_column(values, self.encodings, &mut self.data);
            let layout = ColumnLayout { field, field_type: column.field_type(), is_nullable: nulls > 0 };
            layouts.push(layout);
            chunks.push(ColumnChunk {
                layout,
                chunk: self.chunk_since(at),
                nulls,
                statistics: if to - from < STATISTICS_ROWS_MIN {
                    None
                } else {
                    statistics::compute_statistics(values)
                },
            });
        }
        self.layout.groups.push(layouts);
        self.groups.push(GroupChunks {
            rows: times.len(),
            min_time: times[0],
            max_time: times[times.len() - 1],
            times: time_chunk,
            columns: chunks,
        });
    }

    fn chunk_since(&self, at: usize) -> Chunk {
        Chunk { at, length: self.data.len() - at, crc: None }
    }

    /// Computes the checksums of all chunks. Only blocks that are not inline need them.
    pub(crate) fn compute_checksums(&mut self) {
        let data = &self.data;
        let set =
            |chunk: &mut Chunk| chunk.crc = Some(checksum::compute(&data[chunk.at..chunk.at + chunk.length]));
        for group in &mut self.groups {
            set(&mut group.times);
            group.columns.iter_mut().for_each(|column| set(&mut column.chunk));
        }
    }
}

/// A column that has not been assigned to a group yet, with its presence bitmap and value count.
type UngroupedColumn<'a> = (FieldId, &'a Column, Bitmap, usize);

/// If more than this many sparse columns remain, they are grouped in a single pass, because finding one group
/// at a time scans all remaining columns for each group.
const BULK_GROUPING_COLUMNS_MIN: usize = 16;

/// Returns the values of the rows in `from..to` whose bit is set, densely packed.
fn gather(data: &ColumnData, bits: Option<&Bitmap>, from: usize, to: usize) -> ColumnData {
    fn pick<T: Copy>(values: &[T], bits: Option<&Bitmap>) -> Vec<T> {
        match bits {
            None => values.to_vec(),
            Some(bits) => bits.ones().map(|row| values[row]).collect(),
        }
    }
    match data {
        ColumnData::Float(values) => ColumnData::Float(pick(&values[from..to], bits)),
        ColumnData::Integer(values) => ColumnData::Integer(pick(&values[from..to], bits)),
        ColumnData::Unsigned(values) => ColumnData::Unsigned(pick(&values[from..to], bits)),
        ColumnData::Boolean(values) => ColumnData::Boolean(pick(&values[from..to], bits)),
        ColumnData::String(values) => {
            let mut out = StringColumn::default();
            for row in from..to {
                if bits.is_none_or(|bits| bits.get(row - from)) {
                    out.push(values.get(row));
                }
            }
            ColumnData::String(out)
        }
    }
}

/// Decodes the timestamps of a group.
pub(crate) fn decode_times(group: &GroupChunks, bytes: &[u8]) -> Result<Vec<i64>, DecodeError> {
    let mut times = Vec::with_capacity(group.rows);
    timestamp::decode(bytes, group.rows, group.min_time, group.max_time, &mut times)?;
    Ok(times)
}

/// Decodes only the non-null values of a column. `rows` is the row count of its group.
pub(crate) fn decode_present(
    column: &ColumnChunk,
    rows: usize,
    mut bytes: &[u8],
) -> Result<ColumnData, DecodeError> {
    if column.nulls > 0 {
        take_presence(&mut bytes)?;
    }
    decode_column(column.layout.field_type, bytes, rows - column.nulls)
}

/// Decodes a column, including its nulls. `rows` is the row count of its group.
pub(crate) fn decode_group_column(
    column: &ColumnChunk,
    rows: usize,
    mut bytes: &[u8],
) -> Result<Column, DecodeError> {
    if column.nulls == 0 {
        return Ok(Column { data: decode_column(column.layout.field_type, bytes, rows)?, present: None });
    }
    let mut present = Vec::with_capacity(rows);
    boolean::decode(take_presence(&mut bytes)?, rows, &mut present)?;
    let mut bits = Bitmap::filled(rows, false);
    present.iter().enumerate().filter(|(_, bit)| **bit).for_each(|(row, _)| bits.set(row, true));
    if bits.count() != rows - column.nulls {
        return Err(DecodeError("presence bitmap does not match the null count"));
    }
    let dense = decode_column(column.layout.field_type, bytes, rows - column.nulls)?;
    let target_rows: Vec<u32> = (0..rows as u32).filter(|&row| bits.get(row as usize)).collect();
    Ok(Column { data: scatter(&dense, &target_rows, rows), present: Some(bits) })
}

fn take_presence<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let length = take_length(bytes)?;
    take_bytes(bytes, length)
}

/// Expands `dense` to `rows` slots, storing value `i` in slot `target_rows[i]`.
fn scatter(dense: &ColumnData, target_rows: &[u32], rows: usize) -> ColumnData {
    fn scatter_values<T: Copy + Default>(dense: &[T], target_rows: &[u32], rows: usize) -> Vec<T> {
        let mut out = vec![T::default(); rows];
        for (&row, &value) in target_rows.iter().zip(dense) {
            out[row as usize] = value;
        }
        out
    }
    match dense {
        ColumnData::Float(values) => ColumnData::Float(scatter_values(values, target_rows, rows)),
        ColumnData::Integer(values) => ColumnData::Integer(scatter_values(values, target_rows, rows)),
        ColumnData::Unsigned(values) => ColumnData::Unsigned(scatter_values(values, target_rows, rows)),
        ColumnData::Boolean(values) => ColumnData::Boolean(scatter_values(values, target_rows, rows)),
        ColumnData::String(values) => {
            let mut out = StringColumn { ends: Vec::with_capacity(rows), bytes: values.bytes.clone() };
            let mut end = 0;
            let mut next = target_rows.iter().zip(&values.ends).peekable();
            for row in 0..rows as u32 {
                if let Some((_, value_end)) = next.next_if(|(at, _)| **at == row) {
                    end = *value_end;
                }
                out.ends.push(end);
            }
            ColumnData::String(out)
        }
    }
}

/// Joins the groups of a block. The result has the union of their timestamps, with each column aligned to it.
pub fn join_groups(mut groups: Vec<BlockRows>) -> BlockRows {
    if groups.len() <= 1 {
        return groups.pop().unwrap_or_default();
    }
    let mut times: Vec<i64> = groups.iter().flat_map(|group| &group.times).copied().collect();
    times.sort();
    times.dedup();
    let columns = groups.into_iter().flat_map(|group| align_columns(group, &times)).collect();
    BlockRows { times, columns }
}

fn align_columns(rows: BlockRows, times: &[i64]) -> Vec<(FieldId, Column)> {
    if rows.times == times {
        return rows.columns;
    }
    let mut at = 0;
    let target_rows: Vec<u32> = rows
        .times
        .iter()
        .map(|time| {
            at += times[at..].partition_point(|other| other < time);
            at as u32
        })
        .collect();
    let align = |column: Column| {
        let mut bits = Bitmap::filled(times.len(), false);
        for (from, &to) in target_rows.iter().enumerate() {
            if column.is_present(from) {
                bits.set(to as usize, true);
            }
        }
        Column { data: scatter(&column.data, &target_rows, times.len()), present: Some(bits) }
    };
    rows.columns.into_iter().map(|(field, column)| (field, align(column))).collect()
}
