//! Reads the rows of a TSM file by series. Corrupt parts are reported and skipped.

use std::io;
use std::rc::Rc;

use tidemark_engine::Error;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::model::FieldSet;
use tidemark_engine::model::versions::is_version_column;
use tidemark_engine::tsm::{
    BlockRows, ColumnSelection, FieldId, Schema, SeriesCursor, SeriesEntry, TsmReader,
};
use tidemark_line_protocol::format::put_point;

/// A cursor over a file's series that reports and skips corrupt index pages.
pub(crate) struct TolerantSeriesCursor {
    pub schema: Rc<Schema>,
    /// The current series.
    pub series: SeriesEntry,
    cursor: SeriesCursor<BlockingDisk>,
}

impl TolerantSeriesCursor {
    /// Creates a cursor. Returns `None` if the schema is unreadable, because field names are then unknown.
    pub(crate) async fn begin(
        reader: &TsmReader<BlockingDisk>,
        on_error: &mut dyn FnMut(Error),
    ) -> Option<Self> {
        let schema = reader.schema().await.map_err(on_error).ok()?;
        // `cursor` reads one index page at a time, so that a corrupt page does not affect the others.
        Some(Self { schema, series: SeriesEntry::default(), cursor: reader.cursor(b"") })
    }

    /// Advances to the next series. Returns false at the end.
    pub(crate) async fn next(&mut self, on_error: &mut dyn FnMut(Error)) -> bool {
        loop {
            match self.cursor.next_into(&mut self.series).await {
                Ok(has_series) => return has_series,
                Err(error) => {
                    on_error(error);
                    self.cursor.skip_page();
                }
            }
        }
    }
}

/// Rows of one series, with the schema that names their columns.
pub(crate) struct SeriesRows<'a> {
    pub key: &'a [u8],
    pub schema: &'a Schema,
    pub rows: BlockRows,
}

/// Passes every readable row of a file to `out`.
pub(crate) async fn for_each(
    reader: &TsmReader<BlockingDisk>,
    on_error: &mut dyn FnMut(Error),
    out: &mut dyn FnMut(SeriesRows<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let Some(mut cursor) = TolerantSeriesCursor::begin(reader, on_error).await else { return Ok(()) };
    while cursor.next(on_error).await {
        let (schema, series) = (&*cursor.schema, &cursor.series);
        let mut blocks = series.blocks.as_slice();
        while !blocks.is_empty() {
            let decoded_blocks = match reader.read_blocks(blocks, ColumnSelection::All).await {
                Ok(decoded_blocks) => decoded_blocks,
                // Some block in the batch is corrupt, so read the first one alone.
                Err(_) => match reader.read_block(&blocks[0], ColumnSelection::All).await {
                    Ok(rows) => vec![rows],
                    Err(error) => {
                        on_error(error);
                        blocks = &blocks[1..];
                        continue;
                    }
                },
            };
            blocks = &blocks[decoded_blocks.len()..];
            for rows in decoded_blocks {
                out(SeriesRows { key: &series.key, schema, rows })?;
            }
        }
    }
    Ok(())
}

impl SeriesRows<'_> {
    pub(crate) fn remove_fields(&mut self, fields: &FieldSet) {
        self.rows.columns.retain(|(field, _)| !fields.contains(&self.schema.fields[field.0 as usize].name));
    }

    /// Appends line protocol for each row whose timestamp passes `time_filter`.
    pub(crate) fn put_lines(&self, time_filter: impl Fn(i64) -> bool, lines: &mut Vec<u8>) {
        let name_of = |field: FieldId| self.schema.fields[field.0 as usize].name.as_slice();
        let columns = self.rows.columns.iter().map(|(field, column)| (name_of(*field), column));
        let mut columns: Vec<_> = columns.filter(|(name, _)| !is_version_column(name)).collect();
        columns.sort_by_key(|(name, _)| *name);
        let mut values = Vec::with_capacity(columns.len());
        for (at, time) in self.rows.times.iter().enumerate().filter(|(_, time)| time_filter(**time)) {
            values.clear();
            values.extend(columns.iter().filter_map(|(name, column)| Some((*name, column.get(at)?))));
            if !values.is_empty() {
                put_point(lines, self.key, values.iter().map(|(name, value)| (*name, value)), *time);
                lines.push(b'\n');
            }
        }
    }
}
