//! Counts by measurement and GROUP BY tag set, from the series keys.
//!
//! Series arrive measurement by measurement, but their groups in any order. A *pass* keeps a tally for the
//! first groups that fit in memory, and the next pass reads the series again for the following ones. A
//! tally's key is a [`tuple`](mod@tuple) of the group's name and tag values. If tag keys or values are
//! counted, each has a tally of its own, whose key ends with it.

use std::borrow::Cow;

use tidemark_engine::scan::page::{ItemOrder, ItemWindow, tuple};
use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_model::series_key;

use super::context::{ROW_NS, ShowContext};
use super::listing::Listing;
use crate::error::Result;
use crate::result::{Cell, ChunkSplit, ResultSink, Series};
use crate::source::DataSource;

/// The tallies may use `1 / TALLIES_DIVISOR` of the memory that the query has left.
const TALLIES_DIVISOR: u64 = 3;

pub(super) enum Counted<'a> {
    Series,
    /// The groups have no name.
    Measurements,
    TagKeys,
    /// The distinct values of these sorted keys.
    TagValues(&'a [Vec<u8>]),
    /// The fields in these schemas, which are sorted by measurement.
    Fields(&'a [MeasurementSchema]),
}

#[derive(Default)]
struct Tally {
    count: u64,
    /// The last measurement that was counted, numbered from 1 in each pass.
    measurement: u64,
}

/// Adds the counts of all groups to `counts`. `series` must be in [`ItemOrder::Tags`].
pub(super) async fn count_groups<S: DataSource>(
    source: &S,
    context: &ShowContext<'_>,
    series: &mut Listing<'_, S>,
    counted: &Counted<'_>,
    counts: &mut CountSender<'_>,
) -> Result<()> {
    let bytes_max = context.budget_bytes.saturating_sub(source.charge().account().used()) / TALLIES_DIVISOR;
    let mut from = Vec::new();
    loop {
        let mut tallies = ItemWindow::new(ItemOrder::Bytes, from, bytes_max, source.charge());
        run_pass(series, counted, counts.dimensions, &mut tallies).await?;
        while let Some((key, tally)) = tallies.pop() {
            counts.add(&key, tally.count).await?;
            context.yield_budget.consume(ROW_NS).await;
        }
        let Some(mut end) = tallies.end() else { return Ok(()) };
        from = end.to_vec();
        series.seek(series_key::escape_measurement(&tuple::take(&mut end))).await?;
    }
}

async fn run_pass(
    series: &mut Listing<'_, impl DataSource>,
    counted: &Counted<'_>,
    dimensions: &[Vec<u8>],
    tallies: &mut ItemWindow<Tally>,
) -> Result<()> {
    let (mut measurement, mut number, mut weight) = (Vec::new(), 0, 1);
    let (mut group, mut name_length) = (Vec::new(), 0);
    while let Some(key) = series.next().await? {
        let name = series_key::measurement(key);
        if number == 0 || *name != *measurement {
            (measurement, number) = (name.into_owned(), number + 1);
            group.clear();
            tuple::put(&mut group, if matches!(counted, Counted::Measurements) { &[] } else { &measurement });
            name_length = group.len();
            if tallies.locate(&group).is_gt() {
                break;
            }
            if let Counted::Fields(schemas) = counted {
                weight = field_count(schemas, &measurement);
            }
        }
        group.truncate(name_length);
        for dimension in dimensions {
            tuple::put(&mut group, &series_key::tag_value(key, dimension).unwrap_or_default());
        }
        let count_once = |tally: &mut Tally| {
            if tally.measurement != number {
                *tally = Tally { count: tally.count + weight, measurement: number };
            }
        };
        let mut add_distinct = |text: Cow<'_, [u8]>| tallies.update(&[&group, &*text].concat(), count_once);
        match counted {
            Counted::Series => tallies.update(&group, |tally| tally.count += 1)?,
            Counted::Measurements | Counted::Fields(_) => tallies.update(&group, count_once)?,
            Counted::TagKeys => series_key::tags(key).try_for_each(|(tag, _)| add_distinct(tag))?,
            Counted::TagValues(keys) => series_key::tags(key)
                .filter(|(tag, _)| keys.binary_search_by(|key| key.as_slice().cmp(tag)).is_ok())
                .try_for_each(|(_, value)| add_distinct(value))?,
        }
    }
    Ok(())
}

/// A field with several types counts once.
fn field_count(schemas: &[MeasurementSchema], measurement: &[u8]) -> u64 {
    let at = schemas.binary_search_by(|schema| schema.measurement.as_slice().cmp(measurement));
    at.map_or(0, |at| schemas[at].fields.chunk_by(|a, b| a.0 == b.0).count() as u64)
}

/// Sums counts that arrive in the order of their groups, and sends a result series for each sum but 0.
pub(super) struct CountSender<'a> {
    sink: &'a mut dyn ResultSink,
    /// The sorted tag keys of the GROUP BY clause.
    dimensions: &'a [Vec<u8>],
    /// The encoded name and tag values of the current group.
    group: Vec<u8>,
    count: u64,
}

impl<'a> CountSender<'a> {
    pub(super) fn new(sink: &'a mut dyn ResultSink, dimensions: &'a [Vec<u8>]) -> Self {
        Self { sink, dimensions, group: Vec::new(), count: 0 }
    }

    /// Adds to the group that the tuple `key` starts with.
    pub(super) async fn add(&mut self, key: &[u8], count: u64) -> Result<()> {
        if self.count == 0 || !key.starts_with(&self.group) {
            self.flush().await?;
            let mut rest = key;
            for _ in 0..=self.dimensions.len() {
                tuple::take(&mut rest);
            }
            self.group = key[..key.len() - rest.len()].to_vec();
        }
        self.count += count;
        Ok(())
    }

    /// Must follow the last count.
    pub(super) async fn flush(&mut self) -> Result<()> {
        if self.count == 0 {
            return Ok(());
        }
        let mut rest = self.group.as_slice();
        let series = count_series(&tuple::take(&mut rest), "count", std::mem::take(&mut self.count));
        let tags =
            self.dimensions.iter().map(|tag| (tag.clone(), tuple::take(&mut rest).into_owned())).collect();
        self.sink.series(Series { tags, ..series }).await
    }
}

pub(super) fn count_series(name: &[u8], column: &str, count: u64) -> Series {
    let count = Cell::Integer(i64::try_from(count).unwrap_or(i64::MAX));
    Series { split: ChunkSplit::Rows, ..Series::from_rows(name, &[column], vec![vec![count]]) }
}
