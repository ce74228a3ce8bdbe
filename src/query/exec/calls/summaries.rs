//! Computes `stddev`, `median`, `percentile`, `mode`, `count(distinct())`, segments and sketches from the
//! cores' summaries. Moments and values give a null for a window without a result.

use std::ops::Range;

use tidemark_engine::data::binary::BinaryCodec;
use tidemark_engine::data::{Column, ColumnData, StringColumn};
use tidemark_engine::scan::order_key;
use tidemark_engine::scan::summary::{Moments, Segment, Sketch, ValueCounts};
use tidemark_engine::task::{YieldBudget, sorted};
use tidemark_model::{FieldType, Value};

use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::pushed::MergedPartials;
use crate::functions::Points;
use crate::functions::distribution::{self, Frequencies};
use crate::functions::histogram::Histogram;
use crate::functions::hll::SketchAggregate;
use crate::functions::reduce::Reduce;
use crate::functions::statistics::{median_of, median_positions, percentile_position};
use crate::functions::steps::{collect, in_steps, steps};
use crate::window::result_time;

/// Estimated fixed cost of a window, in nanoseconds.
const WINDOW_NS: u64 = 200;
/// Estimated cost of joining or encoding a segment, in nanoseconds.
const SEGMENT_NS: u64 = 20;

pub(super) async fn from_moments(
    windows: &[i64],
    moments: &[Moments],
    ascending: bool,
    context: &QueryContext,
) -> Result<Points> {
    let mut points = Points::empty(FieldType::Float, &[]);
    for (start, moments) in windows.iter().zip(moments) {
        points.push(result_time(*start), moments.standard_deviation(!ascending).map(Value::Float));
        context.consume_cpu_budget(WINDOW_NS).await?;
    }
    Ok(points)
}

pub(super) async fn from_sketches(
    aggregate: SketchAggregate,
    windows: &[i64],
    sketches: &[Option<Sketch>],
    context: &QueryContext,
) -> Result<Points> {
    let mut points = Points::empty(aggregate.output(), &[]);
    for (start, sketch) in windows.iter().zip(sketches) {
        let Some(sketch) = sketch else { continue };
        points.push(result_time(*start), Some(aggregate.finish(sketch.clone())));
        context.consume_cpu_budget(WINDOW_NS + sketch.cost_ns()).await?;
    }
    Ok(points)
}

/// Joins the segments of each window. Returns `None` if they overlap, as those of overlapping shards may.
pub(super) async fn from_segments(
    partials: &MergedPartials,
    context: &QueryContext,
) -> Result<Option<Points>> {
    let MergedPartials { windows, segments, .. } = partials;
    let mut joined = join_in_order(partials, |at| at, context).await?;
    // The parts of a window can come from several cores, in any order.
    if joined.is_none() {
        let order = collect(segments.len(), context, |at| (segments[at].1.first.0, at)).await?;
        let order = sorted(order, &YieldBudget::new()).await;
        joined = join_in_order(partials, |at| order[at].1, context).await?;
    }
    let Some(joined) = joined else { return Ok(None) };
    let (mut times, mut encoded) = (Vec::with_capacity(windows.len()), StringColumn::default());
    encoded.ends.reserve(windows.len());
    encoded.bytes.reserve(size_of::<Segment>() * windows.len());
    let encode = |rows: Range<usize>| {
        for (start, segment) in rows.filter_map(|row| Some((windows[row], joined[row].as_ref()?))) {
            times.push(result_time(start));
            segment.put(&mut encoded.bytes);
            encoded.ends.push(encoded.bytes.len() as u32);
        }
    };
    in_steps(windows.len(), SEGMENT_NS, context, encode).await?;
    let values = Column { data: ColumnData::String(encoded), present: None };
    Ok(Some(Points { times, values, aux: Vec::new() }))
}

/// Joins the segments at the indexes `order(0)`, `order(1)` and so on. Returns `None` unless those of each
/// window follow each other in time.
async fn join_in_order(
    MergedPartials { windows, segments, .. }: &MergedPartials,
    order: impl Fn(usize) -> usize,
    context: &QueryContext,
) -> Result<Option<Vec<Option<Segment>>>> {
    let mut joined: Vec<Option<Segment>> = collect(windows.len(), context, |_| None).await?;
    for step in steps(0..segments.len()) {
        for (row, segment) in step.clone().map(|at| &segments[order(at)]) {
            match &mut joined[*row] {
                Some(earlier) if earlier.last.0 >= segment.first.0 => return Ok(None),
                Some(earlier) => *earlier = earlier.join(*segment),
                empty => *empty = Some(*segment),
            }
        }
        context.consume_cpu_budget(SEGMENT_NS * step.len() as u64).await?;
    }
    Ok(Some(joined))
}

/// Returns `None` if the results depend on the order of the rows. [`Reduce::Count`] counts distinct values.
pub(super) async fn from_values(
    function: &Reduce,
    input: FieldType,
    windows: &[i64],
    values: &[Vec<ValueCounts>],
    context: &QueryContext,
) -> Result<Option<Points>> {
    let mut points = Points::empty(function.output(input), &[]);
    let [negative_zero, zero] = [-0.0, 0.0].map(order_key::from_float);
    for (start, parts) in windows.iter().zip(values) {
        context.consume_cpu_budget(WINDOW_NS).await?;
        let total @ 1.. = distribution::total(parts) else {
            points.push(result_time(*start), None);
            continue;
        };
        // The two zeros have different keys, although they are equal.
        let has_both_zeros = async || -> Result<bool> {
            Ok(input == FieldType::Float
                && distribution::contains(parts, negative_zero, context).await?
                && distribution::contains(parts, zero, context).await?)
        };
        let value = match function {
            Reduce::Histogram => {
                let mut histogram = Histogram::default();
                for part in parts {
                    part.singles.iter().for_each(|key| histogram.add(*key, 1));
                    part.counted.iter().for_each(|(key, count)| histogram.add(*key, *count));
                    context.check_memory(histogram.bytes() + points.bytes())?;
                    context.consume_cpu_budget(super::POINT_NS * part.entries() as u64).await?;
                }
                Some(histogram.encode())
            }
            Reduce::Median => {
                median_of(distribution::select(parts, median_positions(total), context).await?, total, input)
            }
            Reduce::Percentile(percentile) => {
                let Some(position) = percentile_position(total, *percentile) else {
                    points.push(result_time(*start), None);
                    continue;
                };
                let [key, _] = distribution::select(parts, [position; 2], context).await?;
                if (key == zero || key == negative_zero) && has_both_zeros().await? {
                    return Ok(None);
                }
                order_key::to_value(key, input)
            }
            Reduce::Mode => match Frequencies::of(parts, context).await?.mode() {
                Some(key) if !has_both_zeros().await? => order_key::to_value(key, input),
                _ => return Ok(None),
            },
            _ => {
                let keys = Frequencies::of(parts, context).await?.distinct;
                Some(Value::Integer(keys as i64 - i64::from(has_both_zeros().await?)))
            }
        };
        points.push(result_time(*start), value);
    }
    Ok(Some(points))
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::Limits;
    use crate::functions::counter::encode_segment;

    #[test]
    fn segments_join_in_time_order_unless_they_overlap() {
        let column = Column { data: ColumnData::Integer(vec![5, 8, 2, 3, 9, 11]), present: None };
        let of = |rows| Segment::of(&[0, 1, 2, 3, 4, 5], &column, rows).expect("no numbers");
        let check = |arrivals: [Range<usize>; 3], expected: Option<Segment>| {
            let segments = arrivals.map(|rows| (0, of(rows))).into();
            let partials = MergedPartials { windows: vec![0], segments, ..MergedPartials::default() };
            let joined = block_on(from_segments(&partials, &QueryContext::new(Limits::default())));
            let joined = joined.expect("failed to join").and_then(|points| points.values.get(0));
            assert_eq!(joined, expected.map(encode_segment));
        };
        check([0..2, 2..4, 4..6], Some(of(0..6)));
        check([0..2, 4..6, 2..4], Some(of(0..6)));
        check([4..6, 2..4, 0..2], Some(of(0..6)));
        check([0..2, 4..6, 2..5], None);
        check([0..1, 0..1, 1..6], None);
    }
}
