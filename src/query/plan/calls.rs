//! Plans function calls: the function to run, its windows and its input.

use tidemark_engine::model::FieldType;
use tidemark_influxql::ast::{Call, Expr, Fill};

use super::inputs::Inputs;
use super::planner::Planner;
use super::rewrite::ResolvedSource;
use super::tree::{CallInput, CallNode, CallPlan};
use super::types::{FLOAT_SUM, SEGMENT, Type, type_of};
use crate::error::{QueryError, Result, bail};
use crate::functions::hll::SketchAggregate;
use crate::functions::holt_winters::HoltWinters;
use crate::functions::reduce::Reduce;
use crate::functions::technical::{TechnicalIndicator, Warmup};
use crate::functions::transform::Transform;
use crate::window::{MAX_TIME, MIN_TIME, Windows};

impl Planner<'_> {
    /// Plans a call and its nested calls, adding the columns that they read to `inputs`. Returns `None` if
    /// the argument is not a known field.
    ///
    /// `is_sole_selector` means that this is the query's only call and is a selector, such as `max`. Without
    /// GROUP BY time(), its result then keeps the selected point's timestamp.
    pub(super) fn plan_call(
        &self,
        call: &Call,
        windows: Windows,
        is_sole_selector: bool,
        inputs: &mut Inputs,
    ) -> Result<Option<CallPlan>> {
        let unit = |default: i64| match call.args.get(1) {
            Some(Expr::Duration(unit)) => *unit,
            _ => default,
        };
        let every = windows.interval.map(|interval| interval.every);
        let Some(argument) = call.args.first() else { return Ok(None) };
        let name = call.name.as_str();
        let sketch = SketchAggregate::from_call(call);

        let transform = match name {
            "derivative" | "non_negative_derivative" => Some(Transform::Derivative {
                unit: unit(every.unwrap_or(1_000_000_000)),
                non_negative: name != "derivative",
            }),
            "difference" | "non_negative_difference" => {
                Some(Transform::Difference { non_negative: name != "difference" })
            }
            "moving_average" => {
                Some(Transform::MovingAverage { size: integer_argument(call, 1).max(1) as usize })
            }
            "count_hll" if sketch.is_none() => Some(Transform::CountSketch),
            "cumulative_sum" => Some(Transform::CumulativeSum),
            "elapsed" => Some(Transform::Elapsed { unit: unit(1) }),
            "integral" => Some(Transform::Integral { unit: unit(1_000_000_000) }),
            _ => {
                let hold = call.args.get(2).map(|_| integer_argument(call, 2)).filter(|hold| *hold >= 0);
                let warmup = match call.args.get(3) {
                    Some(Expr::String(text)) if text == "simple" => Some(Warmup::Simple),
                    Some(Expr::String(text)) if text == "exponential" => Some(Warmup::Exponential),
                    Some(Expr::String(_)) => Some(Warmup::None),
                    _ => None,
                };
                TechnicalIndicator::by_name(
                    name,
                    integer_argument(call, 1).max(1) as usize,
                    hold.map(|hold| hold as usize),
                    warmup,
                )
                .map(Transform::Technical)
            }
        };
        if let Some(transform) = transform {
            let mut widened = windows;
            // A transformation of raw values has an interval only if it inherits one from an outer query.
            if every.is_some()
                && matches!(argument, Expr::Call(_))
                && !matches!(
                    transform,
                    Transform::CumulativeSum | Transform::CountSketch | Transform::Integral { .. }
                )
            {
                // The first window's result depends on the previous window. InfluxDB reads exactly one extra
                // window, regardless of the size of a moving average.
                if self.resolved.compiled.ascending {
                    if widened.start > MIN_TIME {
                        widened.start = windows.shift(widened.start, -1).max(MIN_TIME);
                    }
                } else if widened.end < MAX_TIME {
                    let next = windows.shift(widened.end, 1).min(MAX_TIME);
                    widened.end =
                        if windows.calendar().is_some() { windows.bounds(next).1 - 1 } else { next };
                }
            }
            let Some((input, input_type)) = self.plan_argument(argument, widened, inputs)? else {
                return Ok(None);
            };
            if !transform.accepts(input_type) {
                return Err(unsupported_type_error(name, input_type));
            }
            let output = transform.output(input_type);
            return Ok(Some(CallPlan {
                node: CallNode::Transform { transform, input, windows: widened },
                output,
            }));
        }
        if name.starts_with("holt_winters") {
            let Some((input, input_type)) = self.plan_argument(argument, windows, inputs)? else {
                return Ok(None);
            };
            if !matches!(input_type, FieldType::Float | FieldType::Integer | FieldType::Unsigned) {
                return Err(unsupported_type_error(name, input_type));
            }
            let params = HoltWinters {
                horizon: integer_argument(call, 1).clamp(0, 1 << 20) as usize,
                season: integer_argument(call, 2).clamp(0, 1 << 20) as usize,
                with_fit: name == "holt_winters_with_fit",
                interval: every.unwrap_or(1),
            };
            return Ok(Some(CallPlan {
                node: CallNode::HoltWinters { params, input },
                output: FieldType::Float,
            }));
        }

        let (function, argument) = match sketch {
            Some((aggregate, argument)) => (Reduce::Sketch(aggregate), argument),
            None => (reduce_function(call)?, argument),
        };
        let Some((input, input_type)) = self.plan_argument(argument, windows, inputs)? else {
            return Ok(None);
        };
        if !function.accepts(input_type) {
            return Err(unsupported_type_error(name, input_type));
        }
        let keeps_point_times = matches!(function, Reduce::Sample(_) | Reduce::Top(_) | Reduce::Bottom(_));
        let unfilled = keeps_point_times || matches!(function, Reduce::Distinct);
        let mut group_by = Vec::new();
        if matches!(function, Reduce::Top(_) | Reduce::Bottom(_)) && call.args.len() > 2 {
            for argument in &call.args[1..call.args.len() - 1] {
                if let Expr::VarRef(var) = argument {
                    group_by.push(inputs.get_or_insert(&var.name, self.var_type(var)));
                }
            }
        }
        let uses_window_time = !keeps_point_times
            && (matches!(function, Reduce::Distinct) || !is_sole_selector || windows.interval.is_some());
        let fill = match self.resolved.compiled.fill {
            Fill::None => None,
            _ if unfilled || windows.interval.is_none() => None,
            Fill::Null if matches!(function, Reduce::Count) => Some(Fill::Integer(0)),
            // In InfluxDB, `count_hll` is a transformation, so it skips null windows.
            Fill::Null if sketch.is_some_and(|(aggregate, _)| aggregate.counts) => None,
            fill => Some(fill),
        };
        let output = function.output(input_type);
        Ok(Some(CallPlan {
            node: CallNode::Reduce { function, input, windows, uses_window_time, fill, group_by },
            output,
        }))
    }

    fn plan_argument(
        &self,
        argument: &Expr,
        windows: Windows,
        inputs: &mut Inputs,
    ) -> Result<Option<(CallInput, FieldType)>> {
        match argument {
            Expr::VarRef(var) => {
                let kind = match self.var_type(var) {
                    Type::Tag => self.tag_argument_type(),
                    kind => kind,
                };
                let Some(field_type) = kind.field_type() else { return Ok(None) };
                Ok(Some((CallInput::Column(inputs.get_or_insert(&var.name, kind)), field_type)))
            }
            Expr::Call(call) => {
                if type_of(argument, &|var| self.var_type(var))? == Type::Unknown {
                    return Ok(None);
                }
                let Some(inner) = self.plan_call(call, windows, false, inputs)? else { return Ok(None) };
                let output = inner.output;
                Ok(Some((CallInput::Call(Box::new(inner)), output)))
            }
            _ => Ok(None),
        }
    }

    /// Returns the type that a tag has when it is the argument of a call. A call cannot read the tags of a
    /// measurement, but it can read any column of a subquery, including tags.
    fn tag_argument_type(&self) -> Type {
        let sources = &self.resolved.sources;
        match sources.iter().filter(|source| matches!(source, ResolvedSource::Subquery(_))).count() {
            0 => Type::Unknown,
            subqueries if subqueries == sources.len() => Type::Tag,
            // The measurements have no field of that name, so only the subqueries supply values.
            _ => Type::String,
        }
    }
}

/// Returns the aggregate or selector of a call.
pub(super) fn reduce_function(call: &Call) -> Result<Reduce> {
    Ok(match call.name.as_str() {
        "count" => Reduce::Count,
        "sum" => Reduce::Sum,
        FLOAT_SUM => Reduce::FloatSum,
        "mean" => Reduce::Mean,
        "spread" => Reduce::Spread,
        SEGMENT => Reduce::Segment,
        "min" => Reduce::Min,
        "max" => Reduce::Max,
        "first" => Reduce::First,
        "last" => Reduce::Last,
        "median" => Reduce::Median,
        "mode" => Reduce::Mode,
        "stddev" => Reduce::Stddev,
        "distinct" => Reduce::Distinct,
        "percentile" => Reduce::Percentile(match call.args.get(1) {
            Some(Expr::Number(percentile)) => *percentile,
            _ => integer_argument(call, 1) as f64,
        }),
        "sample" => Reduce::Sample(integer_argument(call, 1).clamp(1, 1 << 24) as usize),
        "top" => Reduce::Top(integer_argument(call, call.args.len() - 1).clamp(1, 1 << 24) as usize),
        "bottom" => Reduce::Bottom(integer_argument(call, call.args.len() - 1).clamp(1, 1 << 24) as usize),
        name => bail!("undefined function {name}()"),
    })
}

fn integer_argument(call: &Call, at: usize) -> i64 {
    match call.args.get(at) {
        Some(Expr::Integer(value)) => *value,
        _ => 0,
    }
}

/// Extends `read_range` to cover the windows of a call and its nested calls.
pub(super) fn widen_read_range(node: &CallNode, read_range: &mut (i64, i64)) {
    let (windows, input) = match node {
        CallNode::Reduce { windows, input, .. } | CallNode::Transform { windows, input, .. } => {
            (Some(windows), input)
        }
        CallNode::HoltWinters { input, .. } => (None, input),
    };
    if let Some(windows) = windows {
        read_range.0 = read_range.0.min(windows.start);
        read_range.1 = read_range.1.max(windows.end);
    }
    if let CallInput::Call(inner) = input {
        widen_read_range(&inner.node, read_range);
    }
}

fn unsupported_type_error(name: &str, input: FieldType) -> QueryError {
    let type_name = input.name();
    QueryError::UnsupportedType(format!(
        "unsupported {name} iterator type: *query.{type_name}InterruptIterator"
    ))
}
