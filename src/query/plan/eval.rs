//! Evaluates select-list expressions and conditions in the query layer, using the engine's column evaluator.

use tidemark_engine::model::{Column, ColumnData, Value};
use tidemark_engine::scan::filter::{IntegerDivision, Program, SeriesProgram};
use tidemark_engine::scan::request::{BinaryOp as ScanOp, Expr as ScanExpr};
use tidemark_influxql::ast::{BinaryOp, Expr, VarRef};

use crate::error::{QueryError, Result};

/// An expression over the columns of a [`crate::rows::RowBatch`], compiled once.
#[derive(Debug, Clone)]
pub(crate) struct ColumnExpr {
    expr: ScanExpr,
    program: SeriesProgram,
    /// The batch column index for each of the program's fields.
    columns: Vec<usize>,
}

impl ColumnExpr {
    /// Compiles an expression. `column_of` maps a field reference, tag reference or function call to its
    /// column index. It returns `Some(None)` for a column that is always null, and `None` for an expression
    /// that is not a column.
    pub(crate) fn compile(
        expr: &Expr,
        division: IntegerDivision,
        column_of: &dyn Fn(&Expr) -> Option<Option<usize>>,
    ) -> Result<Self> {
        let expr = scan_expr(expr, &|leaf| column_of(leaf).map(ScanExpr::column))?;
        let program = Program::compile(&expr, division)?;
        let columns =
            program.fields().iter().map(|name| ScanExpr::column_index(name).unwrap_or(usize::MAX)).collect();
        Ok(Self { expr, program: program.for_series(&|_| None), columns })
    }

    /// Returns the expression with each column replaced by what `replacement` returns for its index.
    pub(crate) fn with_columns(&self, replacement: &mut dyn FnMut(usize) -> ScanExpr) -> ScanExpr {
        let mut expr = self.expr.clone();
        let mut nodes = vec![&mut expr];
        while let Some(node) = nodes.pop() {
            match node {
                ScanExpr::Field(name) => {
                    if let Some(index) = ScanExpr::column_index(name) {
                        *node = replacement(index);
                    }
                }
                ScanExpr::Binary { left, right, .. } => nodes.extend([&mut **left, &mut **right]),
                ScanExpr::Matches { left, .. } => nodes.push(left),
                ScanExpr::Call { arguments, .. } => nodes.extend(arguments),
                ScanExpr::Tag(_) | ScanExpr::Time | ScanExpr::Literal(_) => {}
            }
        }
        expr
    }

    /// Evaluates the expression for each row.
    pub(crate) fn evaluate(&self, times: &[i64], columns: &[Column]) -> Column {
        let inputs: Vec<Option<&Column>> = self.columns.iter().map(|at| columns.get(*at)).collect();
        self.program.evaluate(times, &inputs)
    }

    /// Returns a bitmap of the rows that satisfy the condition.
    pub(crate) fn select(&self, times: &[i64], columns: &[Column]) -> tidemark_engine::model::Bitmap {
        let inputs: Vec<Option<&Column>> = self.columns.iter().map(|at| columns.get(*at)).collect();
        self.program.select(times, &inputs)
    }
}

/// Converts an expression to the storage engine's form. `leaf` is tried first on every node. It must
/// translate field and tag references and non-math calls, and return `None` for other nodes.
pub(crate) fn scan_expr(expr: &Expr, leaf: &dyn Fn(&Expr) -> Option<ScanExpr>) -> Result<ScanExpr> {
    if let Some(translated) = leaf(expr) {
        return Ok(translated);
    }
    let unsupported = || QueryError::statement(format!("unsupported expression: {expr}"));
    Ok(match expr {
        Expr::Paren(inner) => scan_expr(inner, leaf)?,
        Expr::Binary(binary) => {
            let left = scan_expr(&binary.left, leaf)?;
            if let (BinaryOp::Matches | BinaryOp::NotMatches, Expr::Regex(regex)) = (binary.op, &binary.right)
            {
                return Ok(ScanExpr::Matches {
                    left: Box::new(left),
                    pattern: regex.translated(),
                    negated: binary.op == BinaryOp::NotMatches,
                });
            }
            let op = scan_op(binary.op).ok_or_else(unsupported)?;
            let right = scan_expr(&binary.right, leaf)?;
            ScanExpr::Binary { op, left: Box::new(left), right: Box::new(right) }
        }
        Expr::Call(call) => {
            let mut arguments = Vec::with_capacity(call.args.len());
            for argument in &call.args {
                arguments.push(scan_expr(argument, leaf)?);
            }
            ScanExpr::Call { name: call.name.clone(), arguments }
        }
        Expr::VarRef(VarRef { name, .. }) if name.eq_ignore_ascii_case("time") => ScanExpr::Time,
        Expr::Number(number) => ScanExpr::Literal(Value::Float(*number)),
        Expr::Integer(integer) | Expr::Duration(integer) | Expr::Time(integer) => {
            ScanExpr::Literal(Value::Integer(*integer))
        }
        Expr::Unsigned(unsigned) => ScanExpr::Literal(Value::Unsigned(*unsigned)),
        Expr::String(text) => ScanExpr::Literal(Value::String(text.clone().into_bytes())),
        Expr::Boolean(boolean) => ScanExpr::Literal(Value::Boolean(*boolean)),
        _ => return Err(unsupported()),
    })
}

/// Returns the engine's form of an operator; `None` for the regex operators.
pub(crate) fn scan_op(op: BinaryOp) -> Option<ScanOp> {
    Some(match op {
        BinaryOp::Or => ScanOp::Or,
        BinaryOp::And => ScanOp::And,
        BinaryOp::Equal => ScanOp::Equal,
        BinaryOp::NotEqual => ScanOp::NotEqual,
        BinaryOp::Less => ScanOp::Less,
        BinaryOp::LessEqual => ScanOp::LessEqual,
        BinaryOp::Greater => ScanOp::Greater,
        BinaryOp::GreaterEqual => ScanOp::GreaterEqual,
        BinaryOp::Add => ScanOp::Add,
        BinaryOp::Subtract => ScanOp::Subtract,
        BinaryOp::Multiply => ScanOp::Multiply,
        BinaryOp::Divide => ScanOp::Divide,
        BinaryOp::Modulo => ScanOp::Modulo,
        BinaryOp::BitAnd => ScanOp::BitAnd,
        BinaryOp::BitOr => ScanOp::BitOr,
        BinaryOp::BitXor => ScanOp::BitXor,
        BinaryOp::Matches | BinaryOp::NotMatches => return None,
    })
}

/// Evaluates an expression of literals. Returns `None` if the result is null or a string.
pub(crate) fn eval_constant(expr: &Expr) -> Option<Expr> {
    let compiled = ColumnExpr::compile(expr, IntegerDivision::Float, &|_| None).ok()?;
    let column = compiled.evaluate(&[0], &[]);
    if !column.is_present(0) {
        return None;
    }
    Some(match &column.data {
        ColumnData::Float(values) => Expr::Number(*values.first()?),
        ColumnData::Integer(values) => Expr::Integer(*values.first()?),
        ColumnData::Unsigned(values) => Expr::Unsigned(*values.first()?),
        ColumnData::Boolean(values) => Expr::Boolean(*values.first()?),
        ColumnData::String(_) => return None,
    })
}
