//! Checks the arguments of function calls.

use tidemark_influxql::ast::{Call, Expr};

use super::condition::{self, go_type};
use super::walk::{has_aggregate, is_of_points};
use super::{Compiler, fail};
use crate::error::{Result, bail};
use crate::functions::table::{Class, Function, Memory};

impl Compiler {
    /// Checks a call that is not scalar.
    pub(super) fn check_call(&mut self, call: &Call, wildcard_allowed: bool) -> Result<()> {
        let (name, args) = (call.name.as_str(), call.args.as_slice());
        let function = match Function::named(name) {
            None => bail!("undefined function {name}()"),
            Some(Function::Distinct) => return self.check_distinct(args, false),
            Some(function @ (Function::Top | Function::Bottom)) => {
                return self.check_top_bottom(function, args);
            }
            Some(function) => function,
        };
        function.check_argument_count(args.len())?;
        let has_period = matches!(function, Function::Shift | Function::CumulativeSum) && args.len() > 1;
        match has_period {
            true => self.check_period(name, args)?,
            false => check_parameters(function, args)?,
        }
        self.has_nested_select |= has_period || function == Function::Total;
        self.only_selectors &= function.is_selector();
        let (input, is_transformation) = (&args[0], function.class() == Class::Transformation);
        let is_nested = has_aggregate(input);
        // The input of a transformation is an aggregate if the query has GROUP BY time(), and else a field.
        if !is_nested && matches!(function, Function::HoltWinters | Function::HoltWintersWithFit) {
            bail!("must use aggregate function with {name}");
        } else if is_transformation && is_nested && self.interval.is_none() && function != Function::CountHll
        {
            bail!("{name} aggregate requires a GROUP BY interval");
        } else if is_transformation && !is_nested && self.interval.is_some() && !self.inherited_interval {
            bail!("aggregate function required inside the call to {name}");
        }
        let is_expression =
            !matches!(input, Expr::Call(_)) || Function::of(input).is_some_and(|it| it.0.is_scalar());
        if matches!(function, Function::Shift | Function::Total)
            || (is_transformation && is_nested && (has_period || is_expression))
        {
            self.has_nested_select = true;
            return self.check_aggregated(&format!("{name}()"), input, wildcard_allowed);
        }
        match (input, Function::of(input)) {
            (_, inner) if function == Function::TimeOf => match inner.map(|it| it.0.class()) {
                Some(Class::Selector) => self.check_expr(input, &mut { wildcard_allowed }),
                _ => bail!("time_of() needs first(), last(), min(), max() or percentile(), found {input}"),
            },
            // A nested `distinct` may be combined with other functions and fields.
            (_, Some((Function::Distinct, args))) if is_transformation || function == Function::Count => {
                self.check_distinct(args, true)
            }
            (Expr::Distinct(_), _) if function == Function::Count => Ok(()),
            _ if is_argument(input) => condition::validate(input),
            _ if is_transformation && is_nested => self.check_expr(input, &mut { wildcard_allowed }),
            (Expr::Wildcard(_) | Expr::Regex(_), _) if wildcard_allowed => {
                self.only_selectors = false;
                Ok(())
            }
            (Expr::Wildcard(_), _) => bail!("unsupported expression with wildcard: {name}()"),
            (Expr::Regex(_), _) => bail!("unsupported expression with regex field: {name}()"),
            _ => bail!("expected field argument in {name}()"),
        }
    }

    pub(super) fn check_distinct(&mut self, args: &[Expr], nested: bool) -> Result<()> {
        match args {
            [] => return fail("distinct function requires at least one argument"),
            [input] if is_argument(input) => condition::validate(input)?,
            [_] => return fail("expected field argument in distinct()"),
            _ => return fail("distinct function can only have one argument"),
        }
        self.has_distinct |= !nested;
        self.only_selectors = false;
        Ok(())
    }

    fn check_top_bottom(&mut self, function: Function, args: &[Expr]) -> Result<()> {
        let name = function.name();
        if let Some(other) = &self.top_bottom {
            return fail(format!("selector function {other}() cannot be combined with other functions"));
        }
        function.check_argument_count(args.len())?;
        let last = &args[args.len() - 1];
        match last {
            Expr::Integer(limit) if *limit <= 0 => {
                bail!("limit ({limit}) in {name} function must be at least 1")
            }
            Expr::Integer(limit) if self.limit > 0 && *limit as u64 > self.limit => bail!(
                "limit ({limit}) in {name} function can not be larger than the LIMIT ({}) \
                 in the select statement",
                self.limit
            ),
            Expr::Integer(_) => {}
            other => {
                return fail(format!("expected integer as last argument in {name}(), found {other}"));
            }
        }
        if !is_argument(&args[0]) {
            return fail(format!("expected first argument to be a field in {name}(), found {}", args[0]));
        }
        condition::validate(&args[0])?;
        for argument in &args[1..args.len() - 1] {
            if !matches!(argument, Expr::VarRef(_)) {
                return fail(format!("only fields or tags are allowed in {name}(), found {argument}"));
            }
            if !self.has_target {
                self.field_count += 1;
                self.has_auxiliary = true;
            }
        }
        self.top_bottom = Some(name.to_string());
        Ok(())
    }
}

/// Returns whether a function can read an expression from the points.
fn is_argument(expr: &Expr) -> bool {
    matches!(expr, Expr::VarRef(_) | Expr::Call(_) | Expr::Binary(_) | Expr::Paren(_)) && is_of_points(expr)
}

/// Checks the arguments after the first.
fn check_parameters(function: Function, args: &[Expr]) -> Result<()> {
    use Function::{Derivative, Elapsed, HoltWinters, HoltWintersWithFit, MovingAverage, Percentile, Sample};
    let (name, Some(second)) = (function.name(), args.get(1)) else { return Ok(()) };
    match (function, second) {
        (Function::Increase | Function::Rate, _) => check_step_args(function, &args[1..]),
        (Function::TimeWeightedSum, _) => {
            match args[1..].iter().find(|it| !matches!(it, Expr::Duration(1..))) {
                Some(other) => {
                    bail!("the unit and maximum age of {name} must be positive durations, got {other}")
                }
                None => Ok(()),
            }
        }
        (Sample, Expr::Integer(size @ ..=0)) => bail!("sample window must be greater than 1, got {size}"),
        (MovingAverage, Expr::Integer(size @ ..=1)) => {
            bail!("{name} window must be greater than 1, got {size}")
        }
        (Percentile, Expr::Number(_)) | (Percentile | Sample | MovingAverage, Expr::Integer(_)) => Ok(()),
        (Percentile, _) => bail!("expected float argument in percentile()"),
        (Sample, _) => bail!("expected integer argument in sample()"),
        (MovingAverage, _) => bail!("second argument for {name} must be an integer, got {}", go_type(second)),
        (HoltWinters | HoltWintersWithFit, _) => match (second, &args[2]) {
            (Expr::Integer(n @ ..=0), _) => bail!("second arg to {name} must be greater than 0, got {n}"),
            (Expr::Integer(_), Expr::Integer(0..)) => Ok(()),
            (Expr::Integer(_), Expr::Integer(s)) => bail!("third arg to {name} cannot be negative, got {s}"),
            (Expr::Integer(_), _) => bail!("expected integer argument as third arg in {name}"),
            _ => bail!("expected integer argument as second arg in {name}"),
        },
        _ if function.signature().memory == Memory::All => check_technical_args(function, args),
        (_, Expr::Duration(1..)) => Ok(()),
        (_, Expr::Duration(_)) => bail!("duration argument must be positive, got {second}"),
        (Derivative | Function::NonNegativeDerivative | Elapsed, _) => {
            bail!("second argument to {name} must be a duration, got {}", go_type(second))
        }
        _ => bail!("second argument must be a duration"),
    }
}

/// Checks `[, unit][, tolerance][, condition]`. Only `rate` has a unit, which must precede a tolerance.
fn check_step_args(function: Function, mut args: &[Expr]) -> Result<()> {
    if let [rest @ .., last] = args
        && (is_argument(last) || matches!(last, Expr::Boolean(_)))
    {
        condition::validate(last)?;
        args = rest;
    }
    if function == Function::Rate {
        args = match args {
            [] => args,
            [Expr::Duration(1..), rest @ ..] => rest,
            [unit @ Expr::Duration(_), ..] => bail!("duration argument must be positive, got {unit}"),
            [Expr::Integer(_) | Expr::Number(_), ..] => {
                bail!("second argument must be a duration; a tolerance follows it")
            }
            _ => bail!("second argument must be a duration"),
        };
    }
    match args {
        [] | [Expr::Integer(0..) | Expr::Number(0.0..)] => Ok(()),
        [.., other] => bail!(
            "{}() takes a tolerance of 0 or more, and last a condition on points; {other} does not fit there",
            function.name()
        ),
    }
}

/// Checks the period, hold period and warmup type of a technical analysis function.
fn check_technical_args(function: Function, args: &[Expr]) -> Result<()> {
    let (name, hold_min) = (function.name(), i64::from(function == Function::Trix));
    let warmups = &["none", "exponential", "simple"][usize::from(function != Function::Momentum)..];
    match args[1] {
        Expr::Integer(period) if period < 1 => bail!("{name} period must be greater than or equal to 1"),
        Expr::Integer(_) => {}
        _ => bail!("{name} period must be an integer"),
    }
    match args.get(2) {
        None => {}
        Some(Expr::Integer(hold)) if *hold < hold_min && *hold != -1 => {
            bail!("{name} hold period must be greater than or equal to {hold_min}")
        }
        Some(Expr::Integer(_)) => {}
        Some(_) => bail!("{name} hold period must be an integer"),
    }
    match args.get(3) {
        None => Ok(()),
        Some(Expr::String(warmup)) if warmups.contains(&warmup.as_str()) => Ok(()),
        Some(Expr::String(_)) => {
            let quoted_names: Vec<String> = warmups.iter().map(|warmup| format!("'{warmup}'")).collect();
            fail(format!("{name} warmup type must be one of: {}", quoted_names.join(" ")))
        }
        Some(_) => bail!("{name} warmup type must be a string"),
    }
}
