//! Runs the statements of one case, and records them for the report.

use std::cell::{Cell, RefCell};

use futures_lite::future::block_on;
use tidemark_influxql::{ResolvedStatement, Statement, parse_statement};

use super::data::Data;
use super::random::Random;
use super::rows::Table;
use crate::result::CollectingSink;
use crate::select_tests::SECOND;
use crate::{Limits, QueryContext, StatementContext, select};

pub(super) enum Stop {
    /// The generated statement failed with this error.
    Skipped(String),
    /// The law does not hold. The text describes the first difference.
    Failed(String),
}

pub(super) type Outcome<T = ()> = Result<T, Stop>;

pub(super) fn ensure(holds: bool, difference: impl FnOnce() -> String) -> Outcome {
    if holds { Ok(()) } else { Err(Stop::Failed(difference())) }
}

pub(super) struct Case {
    pub random: Random,
    pub data: Data,
    /// The statements so far, starting with the generated one.
    pub statements: RefCell<Vec<String>>,
    /// Whether the generated statement returned rows.
    pub has_rows: Cell<bool>,
}

impl Case {
    pub(super) fn new(seed: u64) -> Self {
        let random = Random::new(seed);
        let data = Data::new(&random);
        Self { random, data, statements: RefCell::default(), has_rows: Cell::new(false) }
    }

    /// Runs the generated statement. An error skips the case.
    pub(super) fn run_generated(&self, text: &str) -> Outcome<Table> {
        let table = self.execute(text).map_err(Stop::Skipped)?;
        self.has_rows.set(!table.rows.is_empty());
        Ok(table)
    }

    /// Runs a derived statement. An error fails the case.
    pub(super) fn run(&self, text: &str) -> Outcome<Table> {
        self.execute(text).map_err(|error| Stop::Failed(format!("error: {error}")))
    }

    fn execute(&self, text: &str) -> Result<Table, String> {
        // Omitted clauses leave runs of spaces.
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        self.statements.borrow_mut().push(text.clone());
        let parsed = parse_statement(&text).map_err(|error| error.to_string())?;
        let resolved = ResolvedStatement::new(parsed, "db", "");
        let Statement::Select(statement) = resolved.statement() else { panic!("not a SELECT: {text}") };
        let query = QueryContext::new(Limits::default());
        let context = StatementContext { now: self.data.now * SECOND, query, wants_advice: false };
        let mut sink = CollectingSink::default();
        block_on(select(&self.data.source, statement, &context, &mut sink)).map_err(|it| it.to_string())?;
        Ok(Table::new(&sink.series))
    }
}
