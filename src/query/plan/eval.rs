//! Evaluates select-list expressions and conditions in the query layer, using the engine's column evaluator.

use tidemark_engine::data::Column;
use tidemark_engine::scan::filter::{IntegerDivision, Program, SeriesProgram};
use tidemark_engine::scan::request::Expr as ScanExpr;

use crate::bind::scan_filter::scan_expr;
use crate::bind::tree::Typed;
use crate::error::Result;

/// An expression over the columns of a [`crate::rows::RowBatch`], compiled once.
#[derive(Debug, Clone)]
pub(crate) struct ColumnExpr {
    expr: ScanExpr,
    program: SeriesProgram,
    /// The batch column index for each of the program's fields.
    columns: Vec<usize>,
}

impl ColumnExpr {
    /// Compiles an expression. `leaf` translates its columns and calls to [`ScanExpr::column`].
    pub(crate) fn compile(
        expr: &Typed,
        division: IntegerDivision,
        leaf: &mut dyn FnMut(&Typed) -> Option<ScanExpr>,
    ) -> Result<Self> {
        let expr = scan_expr(expr, leaf)?;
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
    pub(crate) fn select(&self, times: &[i64], columns: &[Column]) -> tidemark_engine::data::Bitmap {
        let inputs: Vec<Option<&Column>> = self.columns.iter().map(|at| columns.get(*at)).collect();
        self.program.select(times, &inputs)
    }
}
