//! Partial aggregates whose state is more than one value: [`Moments`] for `stddev`, [`ValueCounts`] for
//! `median`, `percentile`, `mode` and `count(distinct())`, a [`Segment`] for counter functions, and a
//! [`Sketch`] for `sum_hll` and `merge_hll`.

mod moments;
mod segment;
mod sketch;
mod value_counts;

use std::ops::Range;

pub use self::moments::Moments;
pub(crate) use self::moments::Sums;
pub use self::segment::Segment;
pub use self::sketch::Sketch;
use self::sketch::SketchSlots;
use self::value_counts::ValueCollector;
pub use self::value_counts::ValueCounts;
use super::chunk::CHUNK_ROWS;
use super::request::PartialKind;
use crate::data::{Column, ColumnData, kernel};
use crate::task::YieldBudget;

#[derive(Debug, Clone, PartialEq)]
pub enum Summary {
    Moments(Moments),
    Values(ValueCounts),
    Segment(Segment),
    Sketch(Sketch),
    /// The tag set has a string that is not a sketch. Only the order of all rows determines which string the
    /// error quotes, and whether a `LIMIT` ends the query before it, so the coordinator must read rows.
    InvalidSketch,
}

impl Summary {
    /// Returns whether an aggregate of this kind can produce the summary.
    pub(crate) fn belongs_to(&self, kind: PartialKind) -> bool {
        match self {
            Self::Moments(_) => kind == PartialKind::Moments,
            Self::Values(_) => kind == PartialKind::Values,
            Self::Segment(_) => kind == PartialKind::Segments,
            Self::Sketch(_) => kind.is_sketch(),
            Self::InvalidSketch => kind == PartialKind::SketchUnion,
        }
    }

    /// Returns the size-dependent cost of finishing or merging the summary, in nanoseconds.
    #[inline]
    pub fn variable_cost_ns(&self) -> u64 {
        if let Self::Sketch(sketch) = self { sketch.cost_ns() } else { 0 }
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
            Summary::Sketch(sketch) => sketch.bytes() as usize,
            Summary::Segment(_) | Summary::InvalidSketch => 0,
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
    /// Segments are not merged here, so each is finished at once. They are kept in chunks.
    Segments(Vec<Vec<WindowSummary>>),
    Sketches(SketchSlots),
}

impl SummaryBuilder {
    /// Returns `None` if this kind of aggregate has no summary.
    pub(super) fn new(call: usize, kind: PartialKind) -> Option<Self> {
        let slots = match kind {
            PartialKind::Moments => Slots::Moments { moments: Vec::new(), floats: Vec::new() },
            PartialKind::Values => Slots::Values(Vec::new()),
            PartialKind::Segments => Slots::Segments(Vec::new()),
            PartialKind::Sketch => Slots::Sketches(SketchSlots::new(false)),
            PartialKind::SketchUnion => Slots::Sketches(SketchSlots::new(true)),
            _ => return None,
        };
        Some(Self { call, slots, bytes: 0 })
    }

    /// Removes all slots.
    pub(super) fn clear(&mut self, kind: PartialKind) {
        self.bytes = 0;
        match &mut self.slots {
            Slots::Moments { moments, .. } => moments.clear(),
            Slots::Values(collectors) => collectors.clear(),
            Slots::Segments(chunks) => chunks.clear(),
            Slots::Sketches(sketches) => *sketches = SketchSlots::new(kind == PartialKind::SketchUnion),
        }
    }

    #[inline]
    pub(super) fn add_slot(&mut self) {
        match &mut self.slots {
            Slots::Moments { moments, .. } => moments.push(Moments::default()),
            Slots::Values(collectors) => collectors.push(ValueCollector::default()),
            Slots::Segments(_) => return,
            Slots::Sketches(sketches) => sketches.add_slot(),
        }
        self.bytes += size_of::<ValueCollector>() + size_of::<WindowSummary>();
    }

    /// Adds rows to any kind of summary except a sketch. `window` is the start of the slot's window.
    pub(super) fn add_rows(
        &mut self,
        slot: usize,
        window: i64,
        times: &[i64],
        column: &Column,
        rows: Range<usize>,
    ) {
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
            Slots::Segments(chunks) => {
                let Some(summary) = Segment::of(times, column, rows).map(Summary::Segment) else { return };
                let summary = WindowSummary { call: self.call as u32, window, summary };
                match chunks.last_mut().filter(|last| last.len() < CHUNK_ROWS) {
                    Some(last) => last.push(summary),
                    None => chunks.push(vec![summary]),
                }
                // A chunk grows by doubling.
                self.bytes += 2 * size_of::<WindowSummary>();
            }
            Slots::Sketches(_) => {}
        }
    }

    pub(super) async fn add_to_sketch(
        &mut self,
        slot: usize,
        column: &Column,
        rows: Range<usize>,
        yield_budget: &YieldBudget,
    ) {
        let Slots::Sketches(sketches) = &mut self.slots else { return };
        self.bytes -= sketches.bytes(slot);
        sketches.add_rows(slot, column, rows, yield_budget).await;
        self.bytes += sketches.bytes(slot);
    }

    /// Takes all summaries in chunks, unless they need [`Self::finish_slot`].
    pub(super) fn take_finished(&mut self) -> Option<impl Iterator<Item = Vec<WindowSummary>>> {
        if let Slots::Segments(chunks) = &mut self.slots { Some(chunks.drain(..)) } else { None }
    }

    /// Passes the summaries of a slot to `emit`.
    pub(super) fn finish_slot(&mut self, slot: usize, mut emit: impl FnMut(Summary)) {
        match &mut self.slots {
            Slots::Moments { moments, .. } => emit(Summary::Moments(std::mem::take(&mut moments[slot]))),
            Slots::Values(collectors) => {
                std::mem::take(&mut collectors[slot]).finish().map(Summary::Values).for_each(emit);
            }
            Slots::Segments(_) => {}
            Slots::Sketches(sketches) => sketches.finish_slot(slot).into_iter().for_each(emit),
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
