//! Binds conversions, tests for null, and functions of time.

use tidemark_calendar::date_part::DatePart;
use tidemark_influxql::ast::{Binary, BinaryOp, Expr, VarRef};

use super::expr::{Position, common_type};
use super::names::Role;
use super::numbers::{exact_type, without_nan};
use super::scope::Scope;
use super::tree::{Node, Typed};
use super::types::Type;
use crate::compile::date_part::truncation_unit;
use crate::compile::time_literal::{is_time_literal, time_literal};
use crate::compile::walk::as_name;
use crate::error::{Result, bail};
use crate::functions::table::Function;

fn text(text: &str) -> Typed {
    Typed::leaf(Node::String(text.to_owned()), Type::String)
}

impl Scope<'_> {
    /// Binds a call of a row function other than `CASE` and `date_part`.
    pub(super) async fn bind_scalar(
        &mut self,
        function: Function,
        args: &[Expr],
        at: Position,
    ) -> Result<Typed> {
        match (function, args) {
            (Function::Now, _) => Ok(Typed::leaf(Node::Integer(self.select.now), Type::Integer)),
            (Function::DateTrunc, [unit, time]) => {
                let unit = truncation_unit(unit).map(DatePart::name)?;
                self.bind_calendar_call(function, time, text(unit), at).await
            }
            (Function::Cast, [value, Expr::String(kind)]) => self.bind_cast(value, kind, at).await,
            (Function::Lag, [value]) => {
                let value = self.bind_expr(value, at).await?;
                let value = match exact_type(&value) {
                    Type::Tag => Typed { kind: Type::String, ..null_if_missing(value) },
                    kind => without_nan(Typed { kind, ..value }),
                };
                Ok(Typed::call(function, vec![value]))
            }
            _ => {
                let mut bound = Vec::with_capacity(args.len());
                for argument in args {
                    bound.push(null_if_missing(self.bind_expr(argument, at).await?));
                }
                if function == Function::IsNull {
                    return Ok(Typed::call(function, bound));
                }
                let kind = common_type(function, args.iter().zip(&bound)).map_err(|it| self.reject_with(it));
                Ok(Typed { kind: kind.unwrap_or(Type::Unknown), ..Typed::call(function, bound) })
            }
        }
    }

    /// A field that has changed its type is converted from each of them.
    async fn bind_cast(&mut self, value: &Expr, name: &str, at: Position) -> Result<Typed> {
        let cast = |value| Typed::cast(value, Type::named(name));
        let field =
            as_name(value).filter(|it| at.role == Role::Operand && Type::of_cast(it.data_type).is_none());
        let stored = field.map(|it| self.types(self.unqualified(&it.name), at.member).distinct_fields());
        let (Some(field), Some(stored @ [_, _, ..])) = (field, stored.as_deref()) else {
            return self.bind_expr(value, at).await.map(cast);
        };
        let mut casts = Vec::new();
        for stored in stored {
            let typed = Expr::VarRef(VarRef { name: field.name.clone(), data_type: stored.cast() });
            casts.push(cast(self.bind_expr(&typed, at).await?));
        }
        Ok(Typed::call(Function::Coalesce, casts))
    }

    /// Binds `time + 1mo` or `time - 1mo`.
    pub(super) async fn bind_months(&mut self, binary: &Binary, months: i64, at: Position) -> Result<Typed> {
        let months = match binary.op {
            BinaryOp::Add => months,
            BinaryOp::Subtract => -months,
            _ => {
                bail!("{} has no fixed length, so it can only be added to a time or subtracted", binary.right)
            }
        };
        let months = Typed::leaf(Node::Integer(months), Type::Integer);
        self.bind_calendar_call(Function::AddMonths, &binary.left, months, at).await
    }

    async fn bind_calendar_call(
        &mut self,
        function: Function,
        time: &Expr,
        parameter: Typed,
        at: Position,
    ) -> Result<Typed> {
        let mut bound = self.bind_expr(time, at).await?;
        self.read_as_time(&mut bound)?;
        if !matches!(exact_type(&bound), Type::Integer | Type::Unknown) {
            self.reject(format!("type error: {time} is not a time or an integer"));
        }
        let zone = text(self.select.zone.map_or("UTC", |zone| zone.name()));
        Ok(Typed::call(function, vec![bound, parameter, zone]))
    }

    /// Turns a string such as `'2024-01-01'` into its time.
    pub(super) fn read_as_time(&self, bound: &mut Typed) -> Result<()> {
        if let Node::String(text) = &bound.node
            && is_time_literal(text)
        {
            *bound = Typed::leaf(Node::Integer(time_literal(text, self.select.zone)?), Type::Integer);
        }
        Ok(())
    }

    /// Returns whether an expression is known to be a time, and not just any integer.
    pub(super) fn is_time(&self, bound: &Typed) -> bool {
        match bound.node {
            Node::Output(at) => self.is_time(&self.fields[at]),
            Node::Call(Function::Lag) => self.is_time(&bound.args[0]),
            Node::Time | Node::Call(Function::TimeOf | Function::DateTrunc | Function::AddMonths) => true,
            _ => false,
        }
    }
}

/// Elsewhere, a missing tag is the empty string, and so is an unknown name in WHERE.
pub(crate) fn null_if_missing(value: Typed) -> Typed {
    let is_name = matches!(value.node, Node::Column(_));
    if value.kind != Type::Tag && (!is_name || value.kind == Type::String) {
        return value;
    }
    let is_missing = Typed::binary(BinaryOp::Equal, value.clone(), text(""));
    Typed::call(Function::Case, vec![is_missing, Typed::call(Function::Case, Vec::new()), value])
}
