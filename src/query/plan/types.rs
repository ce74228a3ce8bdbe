//! Type inference and type checking for expressions.

use tidemark_engine::model::FieldType;
use tidemark_engine::scan::filter::case_type;
use tidemark_influxql::ast::{Binary, BinaryOp, CASE, Call, DataType, Expr, VarRef};

use crate::compile::date_part::DATE_PART;
use crate::error::{QueryError, Result, bail};

/// The type of an expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Type {
    Unknown,
    Float,
    Integer,
    Unsigned,
    String,
    Boolean,
    Tag,
}

impl Type {
    /// Returns the type with the higher precedence. From highest to lowest: float, integer, unsigned, string,
    /// boolean, tag.
    pub(crate) fn promote(self, other: Self) -> Self {
        if self.rank() >= other.rank() { self } else { other }
    }

    fn rank(self) -> u8 {
        match self {
            Self::Unknown => 0,
            Self::Tag => 1,
            Self::Boolean => 2,
            Self::String => 3,
            Self::Unsigned => 4,
            Self::Integer => 5,
            Self::Float => 6,
        }
    }

    /// Returns the name used in error messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Float => "float",
            Self::Integer => "integer",
            Self::Unsigned => "unsigned",
            Self::String => "string",
            Self::Boolean => "boolean",
            Self::Tag => "tag",
        }
    }

    /// Returns the column type that stores this type. Tags are stored as strings.
    #[inline]
    pub(crate) fn field_type(self) -> Option<FieldType> {
        Some(match self {
            Self::Unknown => return None,
            Self::Float => FieldType::Float,
            Self::Integer => FieldType::Integer,
            Self::Unsigned => FieldType::Unsigned,
            Self::String | Self::Tag => FieldType::String,
            Self::Boolean => FieldType::Boolean,
        })
    }

    pub(crate) fn is_number(self) -> bool {
        matches!(self, Self::Float | Self::Integer | Self::Unsigned)
    }
}

impl From<FieldType> for Type {
    fn from(field_type: FieldType) -> Self {
        match field_type {
            FieldType::Float => Self::Float,
            FieldType::Integer => Self::Integer,
            FieldType::Unsigned => Self::Unsigned,
            FieldType::Boolean => Self::Boolean,
            FieldType::String => Self::String,
        }
    }
}

impl From<DataType> for Type {
    fn from(data_type: DataType) -> Self {
        match data_type {
            DataType::Float => Self::Float,
            DataType::Integer => Self::Integer,
            DataType::Unsigned => Self::Unsigned,
            DataType::String => Self::String,
            DataType::Boolean => Self::Boolean,
            DataType::Tag => Self::Tag,
            DataType::AnyField => Self::Unknown,
        }
    }
}

/// Converts a type to the AST's `::type` annotation.
pub(crate) fn data_type(var_type: Type) -> Option<DataType> {
    Some(match var_type {
        Type::Unknown => return None,
        Type::Float => DataType::Float,
        Type::Integer => DataType::Integer,
        Type::Unsigned => DataType::Unsigned,
        Type::String => DataType::String,
        Type::Boolean => DataType::Boolean,
        Type::Tag => DataType::Tag,
    })
}

/// Returns whether `name` is a math function. These operate row by row and may appear anywhere in an
/// expression.
pub(crate) fn is_math_function(name: &str) -> bool {
    matches!(
        name,
        "abs"
            | "sin"
            | "cos"
            | "tan"
            | "asin"
            | "acos"
            | "atan"
            | "atan2"
            | "exp"
            | "log"
            | "ln"
            | "log2"
            | "log10"
            | "sqrt"
            | "pow"
            | "floor"
            | "ceil"
            | "round"
    )
}

/// Returns whether a function's result depends on one row only.
pub(crate) fn is_scalar_function(name: &str) -> bool {
    is_math_function(name) || matches!(name, CASE | DATE_PART)
}

/// The internal aggregate that summarizes points for a counter function. Parsed names are lower case.
pub(crate) const SEGMENT: &str = "SEGMENT";
/// The internal aggregate that returns a sum as a float.
pub(crate) const FLOAT_SUM: &str = "FLOAT_SUM";

/// Returns whether a function is [computed from consecutive points](crate::functions::counter).
pub(crate) fn is_counter_function(name: &str) -> bool {
    matches!(name, "increase" | "rate" | "time_weighted_mean")
}

/// Returns the number of arguments that a math function takes.
pub(crate) fn math_argument_count(name: &str) -> usize {
    if matches!(name, "atan2" | "pow" | "log") { 2 } else { 1 }
}

/// Returns whether `name` is a selector, which picks points instead of aggregating them.
pub(crate) fn is_selector(name: &str) -> bool {
    matches!(name, "first" | "last" | "min" | "max" | "percentile" | "sample" | "top" | "bottom")
}

/// Returns the type of an expression, or an error if its operands are incompatible. `resolve` returns the
/// type of a reference.
pub(crate) fn type_of(expr: &Expr, resolve: &dyn Fn(&VarRef) -> Type) -> Result<Type> {
    Ok(match expr {
        Expr::VarRef(var) => resolve(var),
        Expr::Call(call) if call.name == CASE => return type_of_case(&call.args, resolve),
        Expr::Call(call) => return call_type(call, resolve),
        Expr::Binary(binary) => return binary_type(binary, resolve),
        Expr::Paren(inner) => return type_of(inner, resolve),
        Expr::Number(_) => Type::Float,
        Expr::Integer(_) => Type::Integer,
        Expr::Unsigned(_) => Type::Unsigned,
        Expr::String(_) => Type::String,
        Expr::Boolean(_) => Type::Boolean,
        Expr::Distinct(name) => resolve(&VarRef::new(name.as_str())),
        _ => Type::Unknown,
    })
}

fn call_type(call: &Call, resolve: &dyn Fn(&VarRef) -> Type) -> Result<Type> {
    let mut types = Vec::with_capacity(call.args.len());
    for argument in &call.args {
        types.push(type_of(argument, resolve)?);
    }
    let first = types.first().copied().unwrap_or(Type::Unknown);
    if is_math_function(&call.name) {
        return Ok(math_type(&call.name, &types));
    }
    Ok(match call.name.as_str() {
        SEGMENT => Type::String,
        FLOAT_SUM
        | "mean"
        | "median"
        | "integral"
        | "stddev"
        | "derivative"
        | "non_negative_derivative"
        | "moving_average"
        | "exponential_moving_average"
        | "double_exponential_moving_average"
        | "triple_exponential_moving_average"
        | "relative_strength_index"
        | "triple_exponential_derivative"
        | "kaufmans_efficiency_ratio"
        | "kaufmans_adaptive_moving_average"
        | "chande_momentum_oscillator"
        | "holt_winters"
        | "holt_winters_with_fit" => Type::Float,
        name if is_counter_function(name) => Type::Float,
        "count" | "elapsed" | DATE_PART => Type::Integer,
        "count_hll" => Type::Unsigned,
        "sum_hll" if first != Type::Unknown => Type::String,
        _ => first,
    })
}

/// Returns the result type of a math function. A non-numeric argument yields null rather than an error. As in
/// InfluxDB, that null has the type of the first argument.
fn math_type(name: &str, types: &[Type]) -> Type {
    let first = types.first().copied().unwrap_or(Type::Unknown);
    match name {
        _ if first != Type::Unknown && !first.is_number() => first,
        "abs" | "floor" | "ceil" | "round" => first,
        "pow" => types.iter().copied().filter(|kind| kind.is_number()).fold(Type::Unknown, Type::promote),
        _ => Type::Float,
    }
}

fn is_integer_literal(expr: &Expr) -> bool {
    matches!(expr.unparenthesized(), Expr::Integer(_) | Expr::Unsigned(_))
}

fn binary_type(binary: &Binary, resolve: &dyn Fn(&VarRef) -> Type) -> Result<Type> {
    let left = type_of(&binary.left, resolve)?;
    let right = type_of(&binary.right, resolve)?;
    let op = binary.op;
    let mixed = matches!((left, right), (Type::Integer, Type::Unsigned) | (Type::Unsigned, Type::Integer));
    if mixed && !op.is_comparison() {
        // A signed literal is converted to unsigned. An unsigned literal is too large for a signed integer,
        // so it is an error.
        let literal_left = is_integer_literal(&binary.left);
        let literal_right = is_integer_literal(&binary.right);
        if literal_left || literal_right {
            let literal = if literal_left { left } else { right };
            if literal == Type::Unsigned {
                let text = format!("cannot use {} with an integer and unsigned literal", op.symbol());
                return Err(type_error(binary, resolve, &text));
            }
            return Ok(Type::Unsigned);
        }
        let text = format!(
            "cannot use {} between an integer and unsigned, an explicit cast is required",
            op.symbol()
        );
        return Err(type_error(binary, resolve, &text));
    }
    if left == Type::Unknown {
        return Ok(right);
    }
    if right == Type::Unknown {
        return Ok(left);
    }
    let result = match op {
        BinaryOp::And | BinaryOp::Or => {
            (left == Type::Boolean && right == Type::Boolean).then_some(Type::Boolean)
        }
        _ if op.is_comparison() => Some(Type::Boolean),
        BinaryOp::BitAnd | BinaryOp::BitOr | BinaryOp::BitXor => match (left, right) {
            (Type::Integer, Type::Integer) => Some(Type::Integer),
            (Type::Unsigned, Type::Unsigned) => Some(Type::Unsigned),
            (Type::Boolean, Type::Boolean) => Some(Type::Boolean),
            _ => None,
        },
        BinaryOp::Divide => match (left, right) {
            // Dividing integers yields a float, but an outer query reads the resulting column as an integer.
            (Type::Integer, Type::Integer) => Some(Type::Integer),
            (Type::Unsigned, Type::Unsigned) => Some(Type::Unsigned),
            _ => (left.is_number() && right.is_number()).then_some(Type::Float),
        },
        _ => (left.is_number() && right.is_number()).then(|| left.promote(right)),
    };
    result.ok_or_else(|| {
        type_error(binary, resolve, &format!("incompatible types: {} and {}", left.name(), right.name()))
    })
}

/// Builds a type error that shows the expression with its references annotated by type.
fn type_error(binary: &Binary, resolve: &dyn Fn(&VarRef) -> Type, text: &str) -> QueryError {
    let mut annotated = Expr::binary(binary.op, binary.left.clone(), binary.right.clone());
    annotated.walk_mut(&mut |expr| {
        if let Expr::VarRef(var) = expr
            && let Some(resolved_type) = data_type(resolve(var))
        {
            var.data_type = Some(resolved_type);
        }
    });
    QueryError::statement(format!("type error: {annotated}: {text}"))
}

/// Returns the values among the arguments of a `CASE`.
pub(crate) fn case_values(args: &[Expr]) -> impl Iterator<Item = &Expr> {
    args.chunks(2).filter_map(<[Expr]>::last)
}

/// Checks the types of every `CASE` in a condition. Other type mismatches make a condition false.
pub(crate) fn check_cases(condition: &Expr, resolve: &dyn Fn(&VarRef) -> Type) -> Result<()> {
    let mut cases = Vec::new();
    condition.walk(&mut |expr| cases.extend(expr.arguments_of(CASE)));
    cases.into_iter().try_for_each(|args| type_of_case(args, resolve).map(drop))
}

fn type_of_case(args: &[Expr], resolve: &dyn Fn(&VarRef) -> Type) -> Result<Type> {
    // `::field` never means a tag. Outside a `CASE`, the type check follows InfluxDB in overlooking this.
    let resolve = &|var: &VarRef| match resolve(var) {
        Type::Tag if var.data_type == Some(DataType::AnyField) => Type::Unknown,
        kind => kind,
    };
    let mut types = Vec::new();
    for [condition, _] in args.as_chunks().0 {
        let is_condition =
            matches!(condition.unparenthesized(), Expr::Binary(binary) if binary.op.is_condition());
        if !is_condition && !matches!(type_of(condition, resolve)?, Type::Boolean | Type::Unknown) {
            bail!("invalid condition expression: {condition}");
        }
    }
    let mut signed = None;
    for value in case_values(args) {
        let kind = match type_of(value, resolve)? {
            _ if matches!(value, Expr::Duration(_) | Expr::Time(_)) => Type::Integer,
            Type::Integer if is_quotient(value) => Type::Float,
            kind => kind,
        };
        let is_non_negative =
            matches!(value.unparenthesized(), Expr::Integer(0..) | Expr::Duration(0..) | Expr::Time(0..));
        if kind == Type::Integer && !is_non_negative {
            signed = Some(value);
        }
        types.extend(kind.field_type());
    }
    let result = case_type(types.iter().copied()).map_or(Type::Unknown, Type::from);
    if let Some(value) = signed.filter(|_| result == Type::Unsigned) {
        bail!("type error: CASE has an unsigned value, but {value} may be negative; multiply one by 1.0");
    }
    match types.into_iter().map(Type::from).find(|kind| *kind != result && !kind.is_number()) {
        None => Ok(result),
        Some(other) => Err(QueryError::statement(format!(
            "type error: CASE has values of the types {} and {}",
            result.name(),
            other.name()
        ))),
    }
}

/// Returns whether a value is a float although [`type_of`] may call it an integer, as InfluxDB does.
fn is_quotient(expr: &Expr) -> bool {
    match expr.unparenthesized() {
        Expr::Binary(binary) => {
            binary.op == BinaryOp::Divide || is_quotient(&binary.left) || is_quotient(&binary.right)
        }
        Expr::Call(call) => call.name == "pow" || (call.name != CASE && call.args.iter().any(is_quotient)),
        _ => false,
    }
}
