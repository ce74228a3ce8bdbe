//! Checks the arguments of function calls.

use tidemark_influxql::ast::{CASE, Call, Expr};

use super::{Compiler, fail};
use crate::compile::condition::{self, go_type};
use crate::error::Result;

impl Compiler {
    /// Checks a call that is the argument of another call. A nested `distinct` may be combined with other
    /// functions and fields.
    fn check_nested(&mut self, expr: &Expr, wildcard_allowed: bool) -> Result<()> {
        match expr {
            Expr::Call(call) if call.name == "distinct" => self.check_distinct(&call.args, true),
            Expr::Distinct(name) => self.check_distinct(&[Expr::var(name.clone())], true),
            other => self.check_expr(other, &mut wildcard_allowed.clone()),
        }
    }

    fn check_field_argument(&mut self, name: &str, field: &Expr, wildcard_allowed: bool) -> Result<()> {
        match field {
            Expr::VarRef(_) => Ok(()),
            Expr::Call(call) if call.name == CASE => condition::validate(field),
            Expr::Wildcard(_) => {
                if !wildcard_allowed {
                    return fail(format!("unsupported expression with wildcard: {name}()"));
                }
                self.only_selectors = false;
                Ok(())
            }
            Expr::Regex(_) => {
                if !wildcard_allowed {
                    return fail(format!("unsupported expression with regex field: {name}()"));
                }
                self.only_selectors = false;
                Ok(())
            }
            _ => fail(format!("expected field argument in {name}()")),
        }
    }

    pub(super) fn check_call(&mut self, call: &Call, wildcard_allowed: bool) -> Result<()> {
        let (name, args) = (call.name.as_str(), call.args.as_slice());
        match name {
            "percentile" => {
                check_arg_count(name, args, 2)?;
                if !matches!(args[1], Expr::Integer(_) | Expr::Number(_)) {
                    return fail("expected float argument in percentile()");
                }
                self.check_field_argument(name, &args[0], wildcard_allowed)
            }
            "sample" => {
                check_arg_count(name, args, 2)?;
                match args[1] {
                    Expr::Integer(size) if size <= 0 => {
                        return fail(format!("sample window must be greater than 1, got {size}"));
                    }
                    Expr::Integer(_) => {}
                    _ => return fail("expected integer argument in sample()"),
                }
                self.check_field_argument(name, &args[0], wildcard_allowed)
            }
            "sum_hll" | "merge_hll" | "count_hll" => {
                check_arg_count(name, args, 1)?;
                self.only_selectors = false;
                match &args[0] {
                    field if name != "count_hll" => self.check_field_argument(name, field, wildcard_allowed),
                    Expr::Call(inner) if inner.name != CASE => self.check_nested(&args[0], wildcard_allowed),
                    _ => self.check_transform_argument(name, args, wildcard_allowed),
                }
            }
            "distinct" => self.check_distinct(args, false),
            "top" | "bottom" => self.check_top_bottom(call),
            "derivative" | "non_negative_derivative" | "elapsed" => {
                check_arg_count_range(name, args, 1, 2)?;
                if let Some(unit) = args.get(1) {
                    check_positive_duration(
                        unit,
                        &format!("second argument to {name} must be a duration, got {}", go_type(unit)),
                    )?;
                }
                self.check_transform_argument(name, args, wildcard_allowed)
            }
            "difference" | "non_negative_difference" | "cumulative_sum" => {
                check_arg_count(name, args, 1)?;
                self.check_transform_argument(name, args, wildcard_allowed)
            }
            "moving_average" => {
                check_arg_count(name, args, 2)?;
                match &args[1] {
                    Expr::Integer(size) if *size <= 1 => {
                        return fail(format!("moving_average window must be greater than 1, got {size}"));
                    }
                    Expr::Integer(_) => {}
                    other => {
                        return fail(format!(
                            "second argument for moving_average must be an integer, got {}",
                            go_type(other)
                        ));
                    }
                }
                self.check_transform_argument(name, args, wildcard_allowed)
            }
            "exponential_moving_average"
            | "double_exponential_moving_average"
            | "triple_exponential_moving_average"
            | "relative_strength_index"
            | "triple_exponential_derivative" => {
                check_arg_count_range(name, args, 2, 4)?;
                let hold_min = if name == "triple_exponential_derivative" { 1 } else { 0 };
                check_technical_args(name, args, hold_min, &["exponential", "simple"])?;
                self.check_transform_argument(name, args, wildcard_allowed)
            }
            "kaufmans_efficiency_ratio" | "kaufmans_adaptive_moving_average" => {
                check_arg_count_range(name, args, 2, 3)?;
                check_technical_args(name, args, 0, &[])?;
                self.check_transform_argument(name, args, wildcard_allowed)
            }
            "chande_momentum_oscillator" => {
                check_arg_count_range(name, args, 2, 4)?;
                check_technical_args(name, args, 0, &["none", "exponential", "simple"])?;
                self.check_transform_argument(name, args, wildcard_allowed)
            }
            "increase" => {
                check_arg_count(name, args, 1)?;
                self.only_selectors = false;
                self.check_field_argument(name, &args[0], wildcard_allowed)
            }
            "integral" | "rate" | "time_weighted_mean" => {
                check_arg_count_range(name, args, 1, 2)?;
                if let Some(unit) = args.get(1) {
                    check_positive_duration(unit, "second argument must be a duration")?;
                }
                self.only_selectors = false;
                self.check_field_argument(name, &args[0], wildcard_allowed)
            }
            "holt_winters" | "holt_winters_with_fit" => {
                check_arg_count(name, args, 3)?;
                match args[1] {
                    Expr::Integer(n) if n <= 0 => {
                        return fail(format!("second arg to {name} must be greater than 0, got {n}"));
                    }
                    Expr::Integer(_) => {}
                    _ => return fail(format!("expected integer argument as second arg in {name}")),
                }
                match args[2] {
                    Expr::Integer(s) if s < 0 => {
                        return fail(format!("third arg to {name} cannot be negative, got {s}"));
                    }
                    Expr::Integer(_) => {}
                    _ => return fail(format!("expected integer argument as third arg in {name}")),
                }
                self.only_selectors = false;
                if !matches!(&args[0], Expr::Call(inner) if inner.name != CASE) {
                    return fail(format!("must use aggregate function with {name}"));
                }
                if self.interval.is_none() {
                    return fail(format!("{name} aggregate requires a GROUP BY interval"));
                }
                self.check_nested(&args[0], wildcard_allowed)
            }
            "max" | "min" | "first" | "last" | "count" | "sum" | "mean" | "median" | "mode" | "stddev"
            | "spread" => {
                if !matches!(name, "max" | "min" | "first" | "last") {
                    self.only_selectors = false;
                }
                check_arg_count(name, args, 1)?;
                if name == "count" {
                    match &args[0] {
                        Expr::Call(inner) if inner.name == "distinct" => {
                            return self.check_distinct(&inner.args, true);
                        }
                        Expr::Distinct(inner) => {
                            return self.check_distinct(&[Expr::var(inner.clone())], true);
                        }
                        _ => {}
                    }
                }
                self.check_field_argument(name, &args[0], wildcard_allowed)
            }
            _ => fail(format!("undefined function {name}()")),
        }
    }

    /// Checks the argument of a transformation. It must be an aggregate call if the query has GROUP BY
    /// time(), and a field otherwise.
    fn check_transform_argument(&mut self, name: &str, args: &[Expr], wildcard_allowed: bool) -> Result<()> {
        self.only_selectors = false;
        match &args[0] {
            call @ Expr::Call(Call { name: inner, .. }) if inner != CASE => {
                if self.interval.is_none() {
                    return fail(format!("{name} aggregate requires a GROUP BY interval"));
                }
                self.check_nested(call, wildcard_allowed)
            }
            field => {
                if self.interval.is_some() && !self.inherited_interval {
                    return fail(format!("aggregate function required inside the call to {name}"));
                }
                self.check_field_argument(name, field, wildcard_allowed)
            }
        }
    }

    pub(super) fn check_distinct(&mut self, args: &[Expr], nested: bool) -> Result<()> {
        match args {
            [] => return fail("distinct function requires at least one argument"),
            [Expr::VarRef(_)] => {}
            [_] => return fail("expected field argument in distinct()"),
            _ => return fail("distinct function can only have one argument"),
        }
        self.has_distinct |= !nested;
        self.only_selectors = false;
        Ok(())
    }

    fn check_top_bottom(&mut self, call: &Call) -> Result<()> {
        let (name, args) = (call.name.as_str(), call.args.as_slice());
        if let Some(other) = &self.top_bottom {
            return fail(format!("selector function {other}() cannot be combined with other functions"));
        }
        if args.len() < 2 {
            return fail(format!(
                "invalid number of arguments for {name}, expected at least 2, got {}",
                args.len()
            ));
        }
        let last = &args[args.len() - 1];
        match last {
            Expr::Integer(limit) if *limit <= 0 => {
                return fail(format!("limit ({limit}) in {name} function must be at least 1"));
            }
            Expr::Integer(limit) if self.limit > 0 && *limit as u64 > self.limit => {
                return fail(format!(
                    "limit ({limit}) in {name} function can not be larger than the LIMIT ({}) \
                     in the select statement",
                    self.limit
                ));
            }
            Expr::Integer(_) => {}
            other => {
                return fail(format!("expected integer as last argument in {name}(), found {other}"));
            }
        }
        if !matches!(args[0], Expr::VarRef(_)) {
            return fail(format!("expected first argument to be a field in {name}(), found {}", args[0]));
        }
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

fn check_arg_count(name: &str, args: &[Expr], expected: usize) -> Result<()> {
    if args.len() == expected {
        return Ok(());
    }
    fail(format!("invalid number of arguments for {name}, expected {expected}, got {}", args.len()))
}

fn check_arg_count_range(name: &str, args: &[Expr], min: usize, max: usize) -> Result<()> {
    if (min..=max).contains(&args.len()) {
        return Ok(());
    }
    fail(format!(
        "invalid number of arguments for {name}, expected at least {min} but no more than {max}, got {}",
        args.len()
    ))
}

fn check_positive_duration(unit: &Expr, type_error: &str) -> Result<()> {
    match unit {
        Expr::Duration(unit) if *unit <= 0 => {
            fail(format!("duration argument must be positive, got {}", Expr::Duration(*unit)))
        }
        Expr::Duration(_) => Ok(()),
        _ => fail(type_error),
    }
}

/// Checks the period, hold period and warmup type of a technical analysis function.
fn check_technical_args(name: &str, args: &[Expr], hold_min: i64, warmups: &[&str]) -> Result<()> {
    match args[1] {
        Expr::Integer(period) if period < 1 => {
            return fail(format!("{name} period must be greater than or equal to 1"));
        }
        Expr::Integer(_) => {}
        _ => return fail(format!("{name} period must be an integer")),
    }
    match args.get(2) {
        None => {}
        Some(Expr::Integer(hold)) if *hold < hold_min && *hold != -1 => {
            return fail(format!("{name} hold period must be greater than or equal to {hold_min}"));
        }
        Some(Expr::Integer(_)) => {}
        Some(_) => return fail(format!("{name} hold period must be an integer")),
    }
    match args.get(3) {
        None => Ok(()),
        Some(Expr::String(warmup)) if warmups.contains(&warmup.as_str()) => Ok(()),
        Some(Expr::String(_)) => {
            let quoted_names: Vec<String> = warmups.iter().map(|warmup| format!("'{warmup}'")).collect();
            fail(format!("{name} warmup type must be one of: {}", quoted_names.join(" ")))
        }
        Some(_) => fail(format!("{name} warmup type must be a string")),
    }
}
