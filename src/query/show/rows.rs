//! Sends the rows of one result series as they are produced.

use crate::error::Result;
use crate::result::{Cell, ChunkSplit, ResultSink, Series};

/// A chunk ends at this many rows, or earlier if their strings are long.
const CHUNK_ROWS: usize = 1_000;
const CHUNK_BYTES: usize = 128 << 10;

/// LIMIT and OFFSET. A limit of 0 means unlimited.
#[derive(Debug, Clone, Copy)]
pub(super) struct Page {
    pub limit: u64,
    pub offset: u64,
}

impl Page {
    /// Returns OFFSET + LIMIT, or 0 if there is no limit.
    pub(super) fn rows_needed(&self) -> u64 {
        if self.limit == 0 { 0 } else { self.offset.saturating_add(self.limit) }
    }
}

/// Sends the rows that fall within LIMIT and OFFSET, in chunks. Sends nothing if there are none.
pub(super) struct RowSender<'a> {
    name: Vec<u8>,
    columns: &'a [&'a str],
    split: ChunkSplit,
    page: Page,
    /// Includes the rows before the offset.
    count: u64,
    chunk: Vec<Vec<Cell>>,
    chunk_bytes: usize,
}

impl<'a> RowSender<'a> {
    pub(super) fn new(name: &[u8], columns: &'a [&'a str], split: ChunkSplit, page: Page) -> Self {
        Self { name: name.to_vec(), columns, split, page, count: 0, chunk: Vec::new(), chunk_bytes: 0 }
    }

    pub(super) fn name(&self) -> &[u8] {
        &self.name
    }

    /// Returns whether the limit is reached. No more rows may be pushed then.
    pub(super) fn is_full(&self) -> bool {
        self.page.limit > 0 && self.count >= self.page.rows_needed()
    }

    pub(super) async fn push(&mut self, row: Vec<Cell>, sink: &mut dyn ResultSink) -> Result<()> {
        self.count += 1;
        if self.count > self.page.offset {
            let bytes = |cell: &Cell| if let Cell::String(text) = cell { text.len() } else { 0 };
            self.chunk_bytes += row.iter().map(bytes).sum::<usize>();
            self.chunk.push(row);
        }
        if self.chunk.len() == CHUNK_ROWS || self.chunk_bytes >= CHUNK_BYTES {
            self.flush(sink).await?;
        }
        Ok(())
    }

    /// Must follow the last row.
    pub(super) async fn flush(&mut self, sink: &mut dyn ResultSink) -> Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        self.chunk_bytes = 0;
        let series = Series::from_rows(&self.name, self.columns, std::mem::take(&mut self.chunk));
        sink.series(Series { split: self.split, ..series }).await
    }
}
