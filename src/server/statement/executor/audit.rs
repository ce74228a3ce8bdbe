//! The audit line of a statement. Every statement of a client passes here, whichever route it came from.

use tidemark_engine::data::DatabaseId;
use tidemark_influxql::ast::Statement;
use tidemark_query::error::Result;

use super::display::display_text;
use super::job::Job;
use super::kind::{has_secret, is_mutation};
use crate::auth::audit::{AuditLog, Line, Outcome};
use crate::cores::Cores;

/// Logs one line. If it is dropped before the statement has finished, the outcome is unknown.
pub(super) struct StatementAudit<'a> {
    log: &'a AuditLog,
    cores: &'a Cores,
    job: &'a Job<'a>,
    /// `None` once the line is written.
    line: Option<Line>,
    /// The database that a plain `CREATE DATABASE` found.
    existing: Option<DatabaseId>,
}

impl<'a> StatementAudit<'a> {
    /// Returns `None` if the statement needs no line.
    pub(super) fn begin(log: &'a AuditLog, cores: &'a Cores, job: &'a Job<'a>) -> Option<Box<Self>> {
        let statement = job.resolved.original();
        let client = job.request.client.as_deref().filter(|_| is_mutation(statement))?;
        let line = Line::new(client, job.resolved.database(), display_text(statement));
        Some(Box::new(Self {
            log,
            cores,
            job,
            line: Some(line),
            existing: plainly_created(cores, statement),
        }))
    }

    pub(super) fn finish(&mut self, result: &Result<()>) {
        let (Some(line), statement) = (self.line.take(), self.job.resolved.original()) else { return };
        // Every Telegraf agent creates its database at startup.
        if result.is_ok()
            && self.existing.is_some()
            && self.existing == plainly_created(self.cores, statement)
        {
            return;
        }
        let error = result.as_ref().err().filter(|_| !has_secret(statement)).map(ToString::to_string);
        self.log.record(self.job.outcome(result), &line.with_error(error.as_deref()));
    }
}

impl Drop for StatementAudit<'_> {
    fn drop(&mut self) {
        if let Some(line) = &self.line {
            self.log.record(Outcome::Unknown, line);
        }
    }
}

/// Returns the existing database that a `CREATE DATABASE` without options names.
pub(super) fn plainly_created(cores: &Cores, statement: &Statement) -> Option<DatabaseId> {
    match statement {
        Statement::CreateDatabase(create) if create.retention_policy.is_none() => {
            cores.view().current().database(&create.name).map(|database| database.id)
        }
        _ => None,
    }
}
