//! Computes `stddev`, `median`, `percentile`, `mode`, `count(distinct())`, segments and sketches from the
//! cores' summaries. Moments and values give a null for a window without a result.

use tidemark_engine::scan::order_key;
use tidemark_engine::scan::summary::{Moments, Segment, Sketch, ValueCounts};
use tidemark_model::{FieldType, Value};

use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::pushed::MergedPartials;
use crate::functions::Points;
use crate::functions::counter::encode_segment;
use crate::functions::distribution::{self, Frequencies};
use crate::functions::histogram::Histogram;
use crate::functions::hll::SketchAggregate;
use crate::functions::reduce::Reduce;
use crate::functions::statistics::{median_of, median_positions, percentile_position};
use crate::window::result_time;

/// Estimated fixed cost of a window, in nanoseconds.
const WINDOW_NS: u64 = 200;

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
    let mut joined: Vec<Option<Segment>> = vec![None; partials.windows.len()];
    for &(row, segment) in partials.segments.values() {
        joined[row] = match joined[row] {
            Some(earlier) if earlier.last.0 >= segment.first.0 => return Ok(None),
            Some(earlier) => Some(earlier.join(segment)),
            None => Some(segment),
        };
        context.consume_cpu_budget(WINDOW_NS).await?;
    }
    let mut points = Points::empty(FieldType::String, &[]);
    for (start, segment) in partials.windows.iter().zip(joined) {
        points.push(result_time(*start), segment.map(encode_segment));
        context.consume_cpu_budget(WINDOW_NS).await?;
    }
    Ok(Some(points))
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
