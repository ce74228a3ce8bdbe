//! Plans function calls: the function to run, its windows and its input.

use tidemark_influxql::ast::Fill;
use tidemark_influxql::duration::SECOND;
use tidemark_model::FieldType;

use super::inputs::Inputs;
use super::tree::{CallInput, CallNode, CallPlan};
use crate::bind::tree::{BoundSelect, Node, Typed};
use crate::functions::hll::SketchAggregate;
use crate::functions::holt_winters::HoltWinters;
use crate::functions::reduce::Reduce;
use crate::functions::table::{Class, Function};
use crate::functions::technical::{TechnicalIndicator, Warmup};
use crate::functions::transform::Transform;
use crate::window::{MIN_TIME, Windows};

/// Plans a call and its nested calls, adding the columns that they read to `inputs`. Returns `None` if the
/// argument is not a known field.
///
/// `is_sole_selector` means that this is the query's only call and is a selector, such as `max`. Without
/// GROUP BY time(), its result then keeps the selected point's timestamp.
pub(super) fn plan_call(
    select: &BoundSelect,
    call: &Typed,
    mut windows: Windows,
    is_sole_selector: bool,
    inputs: &mut Inputs,
) -> Option<CallPlan> {
    let (function, argument) = (call.function()?, call.args.first()?);
    let every = windows.interval.map(|interval| interval.every);
    let mut plan_input = |argument: &Typed, windows| match argument.as_column() {
        Some(column) => {
            column.kind.field_type().map(|kind| (kind, CallInput::Column(inputs.position(column))))
        }
        None => plan_call(select, argument, windows, false, inputs)
            .map(|it| (it.output, CallInput::Call(Box::new(it)))),
    };
    if let Some(reduce) = reduce_function(call) {
        let counts_sketch = function == Function::CountHll;
        let (kind, input) = plan_input(if counts_sketch { &argument.args[0] } else { argument }, windows)?;
        let group_by =
            call.args[1..].iter().filter_map(Typed::as_column).map(|it| inputs.position(it)).collect();
        let is_subset = function.class() == Class::Subset;
        let uses_window_time =
            !(function.is_selector() && (is_subset || (is_sole_selector && every.is_none())));
        let fill = match select.fill {
            _ if is_subset || every.is_none() => None,
            Fill::Null if function == Function::Count => Some(Fill::Integer(0)),
            // In InfluxDB, `count_hll` is a transformation, so it skips null windows.
            Fill::Null if counts_sketch => None,
            Fill::None => None,
            fill => Some(fill),
        };
        let output = reduce.output(kind);
        let node = CallNode::Reduce { function: reduce, input, windows, uses_window_time, fill, group_by };
        return Some(CallPlan { node, output });
    }
    let Some(transform) = transformation(select, call, every) else {
        let [horizon, season] =
            [1, 2].map(|at| call.integer_argument(at).unwrap_or(0).clamp(0, 1 << 20) as usize);
        let with_fit = function == Function::HoltWintersWithFit;
        let params = HoltWinters { horizon, season, with_fit, interval: every? };
        let node = CallNode::HoltWinters { params, input: plan_input(argument, windows)?.1, windows };
        return Some(CallPlan { node, output: FieldType::Float });
    };
    // The first window's result depends on the previous window. InfluxDB reads exactly one extra window,
    // regardless of the size of a moving average.
    let mut first_window = i64::MIN;
    if every.is_some() && argument.function().is_some() && function.looks_back() {
        if select.ascending && windows.start > MIN_TIME && !select.reads_points() {
            first_window = windows.start_of(windows.start);
        }
        windows.look_back(select.ascending);
    }
    let (kind, mut input) = plan_input(argument, windows)?;
    if let (Transform::PointTime, CallInput::Call(selector)) = (&transform, &mut input) {
        selector.node.keep_point_times();
    }
    let output = transform.output(kind);
    Some(CallPlan { output, node: CallNode::Transform { transform, input, windows, first_window } })
}

/// Returns the aggregate or selector of a call, if it is one.
pub(super) fn reduce_function(call: &Typed) -> Option<Reduce> {
    let count = || Some(call.integer_argument(call.args.len() - 1)?.clamp(1, 1 << 24) as usize);
    let sketch = |call: &Typed, counts| {
        let function = call.function().filter(|it| matches!(it, Function::SumHll | Function::MergeHll))?;
        Some(Reduce::Sketch(SketchAggregate { merges: function == Function::MergeHll, counts }))
    };
    Some(match call.function()? {
        Function::Count => Reduce::Count,
        Function::Sum => Reduce::Sum,
        Function::FloatSum => Reduce::FloatSum,
        Function::Mean => Reduce::Mean,
        Function::Spread => Reduce::Spread,
        Function::Segment => Reduce::Segment,
        Function::Histogram => Reduce::Histogram,
        Function::Min => Reduce::Min,
        Function::Max => Reduce::Max,
        Function::First => Reduce::First,
        Function::Last => Reduce::Last,
        Function::Median => Reduce::Median,
        Function::Mode => Reduce::Mode,
        Function::Stddev => Reduce::Stddev,
        Function::Distinct => Reduce::Distinct,
        Function::Percentile => Reduce::Percentile(match call.args.get(1)?.node {
            Node::Float(bits) => f64::from_bits(bits),
            _ => call.integer_argument(1)? as f64,
        }),
        Function::Sample => Reduce::Sample(count()?),
        Function::Top => Reduce::Top(count()?),
        Function::Bottom => Reduce::Bottom(count()?),
        // As one aggregate, the two functions do not hold the sketches of all windows.
        Function::CountHll => sketch(call.args.first()?, true)?,
        _ => sketch(call, false)?,
    })
}

/// `every` is the length of the windows, if there are any.
fn transformation(select: &BoundSelect, call: &Typed, every: Option<i64>) -> Option<Transform> {
    let (function, second) = (call.function()?, call.integer_argument(1));
    Some(match function {
        Function::Derivative | Function::NonNegativeDerivative => Transform::Derivative {
            unit: second.or(every).unwrap_or(SECOND),
            non_negative: function != Function::Derivative,
        },
        Function::Difference => Transform::Difference { non_negative: false },
        Function::NonNegativeDifference => Transform::Difference { non_negative: true },
        Function::MovingAverage => Transform::MovingAverage { size: second? as usize },
        Function::CountHll => Transform::CountSketch,
        Function::TimeOf => Transform::PointTime,
        Function::CumulativeSum => Transform::CumulativeSum,
        Function::Elapsed => Transform::Elapsed { unit: second.unwrap_or(1) },
        Function::Integral => Transform::Integral {
            unit: second.unwrap_or(SECOND),
            uses_range_start: select.aligns_integrals && every.is_none(),
        },
        _ => {
            let hold = call.integer_argument(2).and_then(|hold| usize::try_from(hold).ok());
            let warmup = call.args.get(3).map(|warmup| match &warmup.node {
                Node::String(text) if text == "simple" => Warmup::Simple,
                Node::String(text) if text == "exponential" => Warmup::Exponential,
                _ => Warmup::None,
            });
            Transform::Technical(TechnicalIndicator::new(function, second? as usize, hold, warmup)?)
        }
    })
}
