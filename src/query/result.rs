//! The result type of all statements: series with typed columns, delivered in bounded chunks.
//!
//! A statement pushes chunks into a [`ResultSink`] and stops at the first error. Consecutive chunks with the
//! same name and tags form one series. A sink that waits for a slow client applies backpressure to the scan.

use std::rc::Rc;

use tidemark_calendar::time_zone::Zone;
use tidemark_engine::data::{Column, ColumnData};
use tidemark_engine::scan::request::Groups;
use tidemark_memory::{QueryAccount, Reservation};

use super::error::{QueryError, Result};

/// A dynamically typed value, used in columns such as those of SHOW statements.
#[derive(Debug, Clone, PartialEq)]
pub enum Cell {
    Null,
    /// Nanoseconds since the Unix epoch, encoded in the format that the client requested.
    Time(i64),
    Float(f64),
    Integer(i64),
    Unsigned(u64),
    Boolean(bool),
    String(Vec<u8>),
    /// An array of strings, used by SHOW SUBSCRIPTIONS.
    List(Vec<Vec<u8>>),
}

impl Cell {
    pub fn text(text: impl Into<Vec<u8>>) -> Self {
        Self::String(text.into())
    }
}

/// The values of one column of a chunk.
#[derive(Debug, Clone, PartialEq)]
pub enum Cells {
    Times(Vec<i64>),
    Typed(Column),
    Mixed(Vec<Cell>),
}

impl Cells {
    #[inline]
    pub fn len(&self) -> usize {
        match self {
            Self::Times(times) => times.len(),
            Self::Typed(column) => column.len(),
            Self::Mixed(cells) => cells.len(),
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a copy of one value. Intended for tests and slow paths.
    pub fn get(&self, at: usize) -> Cell {
        match self {
            Self::Times(times) => Cell::Time(times[at]),
            Self::Mixed(cells) => cells[at].clone(),
            Self::Typed(column) if !column.is_present(at) => Cell::Null,
            Self::Typed(column) => match &column.data {
                ColumnData::Float(values) => Cell::Float(values[at]),
                ColumnData::Integer(values) => Cell::Integer(values[at]),
                ColumnData::Unsigned(values) => Cell::Unsigned(values[at]),
                ColumnData::Boolean(values) => Cell::Boolean(values[at]),
                ColumnData::String(values) => Cell::String(values.get(at).to_vec()),
            },
        }
    }
}

/// Where a chunked response (`chunked=true`) starts a new top-level object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ChunkSplit {
    /// Split at each series and after `chunk_size` rows.
    #[default]
    Rows,
    /// Split at each series, without marking the result as partial.
    Series,
    /// Never split, whatever the number of rows or series.
    Never,
}

/// A chunk of one result series. All columns have the same number of rows.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Series {
    /// Empty if the series has no name.
    pub name: Vec<u8>,
    /// Sorted by key.
    pub tags: Vec<(Vec<u8>, Vec<u8>)>,
    /// Set if the chunk is a *run*: all rows of several series, whose tag values replace those in `tags`.
    pub run: Option<Groups>,
    /// Column names, shared by all chunks of a result.
    pub columns: Rc<[Vec<u8>]>,
    /// One per column.
    pub values: Vec<Cells>,
    /// The time zone in which timestamps are formatted. `None` means UTC.
    pub zone: Option<Zone>,
    pub split: ChunkSplit,
}

impl Series {
    /// Builds a series from rows, as SHOW statements do. Chunked responses never split it.
    pub fn from_rows(name: &[u8], columns: &[&str], rows: Vec<Vec<Cell>>) -> Self {
        let mut values: Vec<Vec<Cell>> = columns.iter().map(|_| Vec::with_capacity(rows.len())).collect();
        for row in rows {
            debug_assert_eq!(row.len(), columns.len());
            for (column, cell) in values.iter_mut().zip(row) {
                column.push(cell);
            }
        }
        Self {
            name: name.to_vec(),
            tags: Vec::new(),
            run: None,
            columns: columns.iter().map(|column| column.as_bytes().to_vec()).collect(),
            values: values.into_iter().map(Cells::Mixed).collect(),
            zone: None,
            split: ChunkSplit::Never,
        }
    }

    #[inline]
    pub fn rows(&self) -> usize {
        self.values.first().map_or(0, Cells::len)
    }
}

pub type Sending<'a> = std::pin::Pin<Box<dyn Future<Output = Result<()>> + 'a>>;

/// Receives the results of a statement. It is used as a trait object, so that statements are compiled once.
pub trait ResultSink {
    /// Called before each attempt at a statement, with a charge for what the sink holds. The sink must
    /// [commit](QueryAccount::commit) before it does anything that [`Self::rewind`] cannot undo.
    fn attach(&mut self, _: Reservation<QueryAccount>) {}

    /// Discards the statement's rows so that it can start over. Returns false if that is impossible.
    fn rewind(&mut self) -> bool {
        false
    }

    /// Returns whether a chunk may be a [run](Series::run).
    fn accepts_runs(&self) -> bool {
        false
    }

    /// Tells whether the following [samples](crate::samples) are in label order, which they are at first.
    fn set_ordered(&mut self, _is_ordered: bool) {}

    /// Returns how many [samples](crate::samples) a series may have, if the sink has a limit.
    fn series_samples_max(&self) -> Option<u64> {
        None
    }

    /// Called if a series exceeds that limit. Returns the error that ends the read.
    fn refuse_long_series(&mut self) -> QueryError {
        QueryError::Aborted
    }

    /// Accepts a chunk, waiting until there is capacity for it.
    fn series(&mut self, series: Series) -> Sending<'_>;

    /// Accepts a message for the user, such as one of InfluxDB's deprecation warnings.
    fn message<'a>(&'a mut self, level: &'a str, text: &'a str) -> Sending<'a>;

    /// Finishes with the chunks that the sink has queued. Called while the statement can still be canceled.
    fn drain(&mut self) -> Sending<'_> {
        Box::pin(async move { Ok(()) })
    }
}

/// A sink that discards all results.
#[derive(Debug)]
pub struct DiscardSink;

impl ResultSink for DiscardSink {
    fn rewind(&mut self) -> bool {
        true
    }

    fn series(&mut self, _: Series) -> Sending<'_> {
        Box::pin(async move { Ok(()) })
    }

    fn message<'a>(&'a mut self, _: &'a str, _: &'a str) -> Sending<'a> {
        Box::pin(async move { Ok(()) })
    }
}

/// A sink that collects all results in memory, for internal statements and tests.
#[derive(Debug, Default)]
pub struct CollectingSink {
    pub series: Vec<Series>,
    pub messages: Vec<(String, String)>,
    pub accepts_runs: bool,
}

impl ResultSink for CollectingSink {
    fn accepts_runs(&self) -> bool {
        self.accepts_runs
    }

    fn rewind(&mut self) -> bool {
        self.series.is_empty()
    }

    fn series(&mut self, series: Series) -> Sending<'_> {
        Box::pin(async move {
            self.series.push(series);
            Ok(())
        })
    }

    fn message<'a>(&'a mut self, level: &'a str, text: &'a str) -> Sending<'a> {
        Box::pin(async move {
            self.messages.push((level.to_string(), text.to_string()));
            Ok(())
        })
    }
}
