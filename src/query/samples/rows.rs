//! Converts scanned rows to samples, in place.

use tidemark_engine::data::{Column, ColumnData};
use tidemark_engine::scan::label_set::Labels;

use super::MILLISECOND_NS;
use crate::error::{Result, bail};
use crate::result::{Cells, ResultSink, Series};

/// Consecutive samples of one series.
pub(super) struct Samples {
    /// In milliseconds, strictly ascending.
    times: Vec<i64>,
    values: Vec<f64>,
    /// How many of the scanned rows were no markers.
    pub value_rows: u64,
}

impl Samples {
    /// Takes the columns of the value and of the marker. A row's value wins over its marker, and of the rows
    /// within one millisecond, the last wins.
    pub(super) fn new(mut times: Vec<i64>, columns: Vec<Column>) -> Result<Self> {
        let Ok(
            [
                Column { data: ColumnData::Float(mut values), present },
                Column { data: ColumnData::Integer(markers), .. },
            ],
        ) = <[Column; 2]>::try_from(columns)
        else {
            bail!("BUG: unexpected columns in a scan for samples");
        };
        let value_rows = present.as_ref().map_or(values.len(), |present| present.count());
        // Every row has one of the two fields.
        if let Some(present) = present.filter(|_| value_rows < values.len()) {
            for (row, (value, marker)) in values.iter_mut().zip(markers).enumerate() {
                if !present.get(row) {
                    *value = f64::from_bits(marker as u64);
                }
            }
        }
        let (mut previous, mut has_ties) = (i64::MIN, false);
        for time in &mut times {
            *time = time.div_euclid(MILLISECOND_NS);
            has_ties |= *time == previous;
            previous = *time;
        }
        if has_ties {
            let mut is_last = times.windows(2).map(|pair| pair[0] != pair[1]);
            values.retain(|_| is_last.next().unwrap_or(true));
            times.dedup();
        }
        Ok(Self { times, values, value_rows: value_rows as u64 })
    }

    /// Drops the last sample if `next` begins in the same millisecond.
    pub(super) fn yield_to(&mut self, next: &Self) {
        if self.times.last() == next.times.first() {
            self.times.pop();
            self.values.pop();
        }
    }

    /// Sends the samples, unless there are none or the series has no `labels`.
    pub(super) async fn send(self, labels: Option<Labels>, sink: &mut dyn ResultSink) -> Result<()> {
        let Some(tags) = labels.filter(|_| !self.times.is_empty()) else { return Ok(()) };
        let column = |data| Cells::Typed(Column { data, present: None });
        let values = vec![column(ColumnData::Integer(self.times)), column(ColumnData::Float(self.values))];
        sink.series(Series { tags, values, ..Series::default() }).await
    }
}

/// Returns the times in milliseconds and the values of a chunk from [`read_samples`](super::read_samples).
pub fn columns(cells: &[Cells]) -> Result<(&[i64], &[f64])> {
    match cells {
        [
            Cells::Typed(Column { data: ColumnData::Integer(times), .. }),
            Cells::Typed(Column { data: ColumnData::Float(values), .. }),
        ] => Ok((times, values)),
        _ => bail!("BUG: unexpected columns in a chunk of samples"),
    }
}

#[cfg(test)]
mod tests {
    use tidemark_model::{FieldType, Value};

    use super::*;

    /// Takes rows of a time in microseconds, a value and a marker.
    fn samples(rows: &[(i64, Option<f64>, Option<f64>)]) -> Samples {
        let (mut values, mut markers) = (Column::empty(FieldType::Float), Column::empty(FieldType::Integer));
        for (_, value, marker) in rows {
            values.push(value.map(Value::Float).as_ref());
            markers.push(marker.map(|marker| Value::Integer(marker.to_bits() as i64)).as_ref());
        }
        let times = rows.iter().map(|row| 1_000 * row.0).collect();
        Samples::new(times, vec![values, markers]).expect("the columns were refused")
    }

    #[test]
    fn each_millisecond_keeps_its_last_row() {
        let infinity = Some(f64::INFINITY);
        let mut first = samples(&[
            (-1, Some(1.0), None),
            (0, Some(2.0), None),
            (999, None, infinity),
            (1_000, Some(3.0), infinity),
            (2_000, Some(4.0), None),
        ]);
        first.yield_to(&samples(&[(3_000, Some(5.0), None)]));
        assert_eq!(first.times, [-1, 0, 1, 2]);
        first.yield_to(&samples(&[(2_500, Some(5.0), None)]));
        assert_eq!((first.times, first.values), (vec![-1, 0, 1], vec![1.0, f64::INFINITY, 3.0]));
    }
}
