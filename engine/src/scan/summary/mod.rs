//! Partial aggregates whose state is more than one value: [`Moments`] for `stddev`, [`ValueCounts`] for
//! `median`, `percentile`, `mode` and `count(distinct())`, and a [`Segment`] for counter functions.

mod moments;
mod segment;
mod sketch;
mod value_counts;

use std::ops::Range;

use smallvec::SmallVec;

pub use self::moments::Moments;
pub(crate) use self::moments::Sums;
pub use self::segment::Segment;
pub use self::sketch::Sketch;
use self::value_counts::ValueCollector;
pub use self::value_counts::ValueCounts;
use super::request::PartialKind;
use crate::model::{Column, ColumnData, kernel};

#[derive(Debug, Clone, PartialEq)]
pub enum Summary {
    Moments(Moments),
    Values(ValueCounts),
    Segment(Segment),
}

impl Summary {
    pub(crate) fn kind(&self) -> PartialKind {
        match self {
            Self::Moments(_) => PartialKind::Moments,
            Self::Values(_) => PartialKind::Values,
            Self::Segment(_) => PartialKind::Segments,
        }
    }
}

/// Summarizes some values of one window. A window can have several summaries for the same call.
#[derive(Debug, Clone, PartialEq)]
pub struct WindowSummary {
    /// The index of the call in the request.
    pub call: u32,
    /// The window's start time.
    pub window: i64,
    pub summary: Summary,
}

impl WindowSummary {
    pub(crate) fn bytes(&self) -> usize {
        let allocated = match &self.summary {
            Summary::Moments(moments) => moments.bytes(),
            Summary::Values(values) => values.bytes(),
            Summary::Segment(_) => 0,
        };
        size_of::<Self>() + allocated
    }
}

/// Builds the summaries of one call. Windows are identified by their slots in the partial table.
pub(super) struct SummaryBuilder {
    /// The index of the call in the request.
    pub call: usize,
    slots: Slots,
    /// The memory usage, including that of the finished summaries.
    pub bytes: usize,
}

enum Slots {
    /// `floats` is a buffer for converted values.
    Moments {
        moments: Vec<Moments>,
        floats: Vec<f64>,
    },
    Values(Vec<ValueCollector>),
    Segments(Vec<SmallVec<[Segment; 1]>>),
}

impl SummaryBuilder {
    /// Returns `None` if this kind of aggregate has no summary.
    pub(super) fn new(call: usize, kind: PartialKind) -> Option<Self> {
        let slots = match kind {
            PartialKind::Moments => Slots::Moments { moments: Vec::new(), floats: Vec::new() },
            PartialKind::Values => Slots::Values(Vec::new()),
            PartialKind::Segments => Slots::Segments(Vec::new()),
            _ => return None,
        };
        Some(Self { call, slots, bytes: 0 })
    }

    pub(super) fn add_slot(&mut self) {
        self.bytes += size_of::<ValueCollector>() + size_of::<WindowSummary>();
        match &mut self.slots {
            Slots::Moments { moments, .. } => moments.push(Moments::default()),
            Slots::Values(collectors) => collectors.push(ValueCollector::default()),
            Slots::Segments(segments) => segments.push(SmallVec::new()),
        }
    }

    pub(super) fn add_rows(&mut self, slot: usize, times: &[i64], column: &Column, rows: Range<usize>) {
        match &mut self.slots {
            Slots::Moments { moments, floats } => {
                let times = rows.clone().filter(|row| column.is_present(*row)).map(|row| times[row]);
                self.bytes -= moments[slot].bytes();
                moments[slot].add(times, as_floats(column, rows, floats));
                self.bytes += moments[slot].bytes();
            }
            Slots::Values(collectors) => {
                self.bytes -= collectors[slot].bytes();
                collectors[slot].add(column, rows);
                self.bytes += collectors[slot].bytes();
            }
            Slots::Segments(segments) => {
                segments[slot].extend(Segment::of(times, column, rows));
                self.bytes += size_of::<Segment>() + size_of::<WindowSummary>();
            }
        }
    }

    /// Passes the summaries of a slot to `emit`.
    pub(super) fn finish_slot(&mut self, slot: usize, mut emit: impl FnMut(Summary)) {
        match &mut self.slots {
            Slots::Moments { moments, .. } => emit(Summary::Moments(std::mem::take(&mut moments[slot]))),
            Slots::Values(collectors) => {
                std::mem::take(&mut collectors[slot]).finish().map(Summary::Values).for_each(emit);
            }
            Slots::Segments(segments) => segments[slot].drain(..).map(Summary::Segment).for_each(emit),
        }
    }
}

/// Returns the numbers in `rows` as floats, without nulls.
fn as_floats<'a>(column: &'a Column, rows: Range<usize>, buffer: &'a mut Vec<f64>) -> &'a [f64] {
    buffer.clear();
    match (&column.data, column.present.as_ref()) {
        (ColumnData::Float(values), None) => return &values[rows],
        (ColumnData::Integer(values), None) => buffer.extend(values[rows].iter().map(|value| *value as f64)),
        (ColumnData::Float(values), present) => {
            kernel::for_each_present(present, rows, |row| buffer.push(values[row]));
        }
        (ColumnData::Integer(values), present) => {
            kernel::for_each_present(present, rows, |row| buffer.push(values[row] as f64));
        }
        (ColumnData::Unsigned(values), present) => {
            kernel::for_each_present(present, rows, |row| buffer.push(values[row] as f64));
        }
        (ColumnData::Boolean(_) | ColumnData::String(_), _) => {}
    }
    buffer
}
