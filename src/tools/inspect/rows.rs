//! Reads a TSM file by series. Corrupt parts are reported and skipped.

use std::io::{self, Write};
use std::rc::Rc;

use futures_lite::future::block_on;
use tidemark_engine::compact::tombstone::{Tombstone, masks};
use tidemark_engine::data::versions::is_version_column;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::tsm::{
    BlockCache, BlockEntry, BlockRows, ColumnSelection, Schema, SeriesEntry, TsmReader,
};
use tidemark_line_protocol::format::put_point;
use tidemark_model::MARKER_FIELD;

use super::output::CorruptionLog;

pub(crate) struct TolerantReader<'a> {
    pub file: TsmReader<BlockingDisk>,
    corruptions: &'a CorruptionLog,
}

impl<'a> TolerantReader<'a> {
    pub(crate) fn open(disk: &BlockingDisk, path: &str, corruptions: &'a CorruptionLog) -> Option<Self> {
        let file = corruptions.check(block_on(TsmReader::open(disk, path, BlockCache::new(0))))?;
        Some(Self { file, corruptions })
    }

    /// Visits each readable series, or none without the schema, because field names are then unknown.
    pub(crate) fn for_each_series<E>(
        &self,
        mut visit: impl FnMut(&Schema, &SeriesEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(schema) = self.corruptions.check(block_on(self.file.schema())) else { return Ok(()) };
        // `cursor` reads one index page at a time, so that a corrupt page does not affect the others.
        let (mut cursor, mut series) = (self.file.cursor(b""), SeriesEntry::default());
        loop {
            match self.corruptions.check(block_on(cursor.next_into(&mut series))) {
                Some(true) => visit(&schema, &series)?,
                Some(false) => return Ok(()),
                None => cursor.skip_page(),
            }
        }
    }

    /// Writes the rows that `tombstones` do not delete as line protocol, which cannot express markers. `id`
    /// is the file's id in the manifest, which determines the tombstones that apply to it.
    pub(crate) fn write_lines(
        &self,
        tombstones: &[Rc<Tombstone>],
        id: u64,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let mut lines = Vec::new();
        self.for_each_series(|schema, series| {
            let (of_fields, of_rows): (Vec<_>, Vec<_>) =
                masks(tombstones, id, &series.key).partition(|mask| mask.fields.is_some());
            let is_hidden = |name: &[u8]| {
                is_version_column(name)
                    || name == MARKER_FIELD
                    || of_fields.iter().flat_map(|it| &it.fields).any(|it| it.contains(name))
            };
            for BlockRows { times, columns } in self.read_blocks(&series.blocks) {
                let columns =
                    columns.iter().map(|(id, column)| (&schema.fields[id.0 as usize].name[..], column));
                let mut columns = Vec::from_iter(columns.filter(|(name, _)| !is_hidden(name)));
                columns.sort_by_key(|(name, _)| *name);
                let mut values = Vec::with_capacity(columns.len());
                lines.clear();
                for (at, time) in times.into_iter().enumerate() {
                    values.clear();
                    values.extend(columns.iter().filter_map(|(name, column)| Some((*name, column.get(at)?))));
                    if !values.is_empty() && !of_rows.iter().any(|mask| mask.time.contains(time)) {
                        put_point(&mut lines, &series.key, values.iter().map(|(name, it)| (*name, it)), time);
                        lines.push(b'\n');
                    }
                }
                out.write_all(&lines)?;
            }
            Ok(())
        })
    }

    /// Returns the rows of the readable blocks, which are read in batches.
    fn read_blocks(&self, mut blocks: &[BlockEntry]) -> impl Iterator<Item = BlockRows> {
        let next_batch = move || {
            let first = blocks.first()?;
            let batch = block_on(self.file.read_blocks(blocks, ColumnSelection::All)).unwrap_or_else(|_| {
                // Some block in the batch is corrupt, so read the first one alone.
                Vec::from_iter(
                    self.corruptions.check(block_on(self.file.read_block(first, ColumnSelection::All))),
                )
            });
            blocks = &blocks[batch.len().max(1)..];
            Some(batch)
        };
        std::iter::from_fn(next_batch).flatten()
    }
}
