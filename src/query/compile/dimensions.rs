//! Checks the GROUP BY clause.

use tidemark_calendar::date_part::DatePart;
use tidemark_influxql::ast::{Dimension, Expr, Field, SelectStatement};

use super::columns::field_name;
use super::constants::{TimeContext, fold_constants};
use super::time_literal::{is_time_literal, time_literal};
use super::walk::{as_name, is_of_points};
use super::{Compiler, condition, date_part, fail};
use crate::error::{Result, bail};
use crate::functions::table::Function;
use crate::window::Interval;

const UNNAMED: &str = "to group by an expression, name it with AS";

/// Bounds the work for each point.
const COMPUTED_TAGS_MAX: usize = 32;

impl Compiler {
    pub(super) fn compile_computed_tags(&self, statement: &SelectStatement) -> Result<Vec<Field>> {
        let mut tags: Vec<Field> = Vec::new();
        for tag in &statement.computed_tags {
            let (name, expr) = (field_name(tag), self.prepare_expr(&tag.expr)?);
            let is_taken = name == "time"
                || tags.iter().any(|other| other.alias == tag.alias)
                || self.dimensions.iter().filter_map(|it| as_name(&it.expr)).any(|it| it.name == name);
            if tags.len() == COMPUTED_TAGS_MAX {
                bail!("GROUP BY may have {COMPUTED_TAGS_MAX} computed tags at most");
            } else if !is_of_points(&expr) {
                bail!("GROUP BY {tag}: only an expression of one point's fields, tags and time can be named");
            } else if is_taken {
                bail!("GROUP BY {tag}: the name {name} is already in use");
            }
            condition::validate(&expr)?;
            tags.push(Field { expr, alias: Some(name) });
        }
        Ok(tags)
    }
}

/// Returns the GROUP BY tags, the time interval and the distinct date parts.
pub(super) fn compile_dimensions(
    statement: &SelectStatement,
    time_context: TimeContext,
) -> Result<(Vec<Dimension>, Option<Interval>, Vec<DatePart>)> {
    let (mut interval, mut date_parts) = (None, Vec::new());
    let mut dimensions = Vec::with_capacity(statement.dimensions.len());
    for dimension in &statement.dimensions {
        let expr = fold_constants(&dimension.expr, None)?;
        match &expr {
            Expr::VarRef(var) if var.is_time() => {
                return fail("time() is a function and expects at least one argument");
            }
            Expr::VarRef(_) | Expr::Wildcard(_) | Expr::Regex(_) => {}
            Expr::Call(call) if call.name == Function::DatePart.name() => {
                let part = date_part::parse_arguments(&call.args)?;
                if !date_parts.contains(&part) {
                    date_parts.push(part);
                }
                continue;
            }
            Expr::Call(call) => {
                if call.name != "time" {
                    return fail(match is_of_points(&expr) {
                        true => format!("only time() calls allowed in dimensions; {UNNAMED}"),
                        false => "only time() calls allowed in dimensions".to_owned(),
                    });
                }
                if !(1..=2).contains(&call.args.len()) {
                    return fail("time dimension expected 1 or 2 arguments");
                }
                if !matches!(call.args[0], Expr::Duration(_) | Expr::Months(_)) {
                    return fail("time dimension must have duration argument");
                }
                if interval.is_some() {
                    return fail("multiple time dimensions not allowed");
                }
                interval = compile_interval(&call.args[0], call.args.get(1), time_context)?;
                continue;
            }
            Expr::Binary(_) | Expr::Paren(_) => bail!("only time and tag dimensions allowed; {UNNAMED}"),
            _ => return fail("only time and tag dimensions allowed"),
        }
        dimensions.push(Dimension { expr });
    }
    Ok((dimensions, interval, date_parts))
}

pub(super) fn compile_interval(
    length: &Expr,
    offset: Option<&Expr>,
    time_context: TimeContext,
) -> Result<Option<Interval>> {
    let months = match *length {
        Expr::Duration(every) => {
            let offset = offset.map_or(Ok(0), |offset| window_offset(offset, every, time_context))?;
            // A zero-length interval disables windowing.
            return Ok((every > 0).then_some(Interval::fixed(every, offset)));
        }
        // The parser bounds the number.
        Expr::Months(months @ 1..) => months as u16,
        _ => return fail("a calendar window must be at least 1mo long"),
    };
    match offset.unwrap_or(&Expr::Months(0)) {
        Expr::Months(offset) => Ok(Some(Interval::calendar(months, *offset, 0))),
        Expr::Duration(offset) => Ok(Some(Interval::calendar(months, 0, *offset))),
        _ => fail("the offset of a calendar window must be a duration or a number of months"),
    }
}

fn window_offset(offset: &Expr, every: i64, time_context: TimeContext) -> Result<i64> {
    let every = every.max(1);
    Ok(match offset {
        Expr::Duration(offset) => offset % every,
        Expr::Time(time) => time.rem_euclid(every),
        Expr::Call(call) => {
            if call.name != "now" {
                return fail("time dimension offset function must be now()");
            }
            if !call.args.is_empty() {
                // The error text matches InfluxDB's.
                return fail("time dimension offset now() function requires no arguments");
            }
            time_context.now.rem_euclid(every)
        }
        Expr::String(text) if is_time_literal(text) => {
            time_literal(text, time_context.zone)?.rem_euclid(every)
        }
        _ => return fail("time dimension offset must be duration or now()"),
    })
}
