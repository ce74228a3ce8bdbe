//! Decides whether the rows of a query are stored points, which the shell and the console can delete.

use crate::ast::{
    Dimension, Expr, Measurement, MeasurementName, SelectStatement, Source, Statement, WildcardKind,
};

/// A query whose rows each stand for one stored point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PointQuery {
    pub database: Option<String>,
    pub retention_policy: Option<String>,
    pub measurement: String,
    /// Selects the same points, grouped by all tags. The request must name the database and the policy.
    pub text: String,
}

impl PointQuery {
    /// Fails with an explanation unless `statements` is one raw `SELECT` from one measurement.
    pub fn new(statements: &[Statement]) -> Result<Self, &'static str> {
        let [Statement::Select(select)] = statements else { return Err("the query must be one SELECT") };
        let [Source::Measurement(source @ Measurement { name: MeasurementName::Name(name), .. })] =
            select.sources.as_slice()
        else {
            return Err("FROM must name one measurement");
        };
        // Copying the allowed clauses also refuses those that the language gains later.
        let mut allowed = SelectStatement {
            fields: select.fields.clone(),
            sources: select.sources.clone(),
            condition: select.condition.clone(),
            dimensions: select.dimensions.clone(),
            sort_fields: select.sort_fields.clone(),
            limit: select.limit,
            offset: select.offset,
            slimit: select.slimit,
            soffset: select.soffset,
            time_zone: select.time_zone.clone(),
            ..SelectStatement::default()
        };
        let is_stored = |expr: &Expr| matches!(expr, Expr::VarRef(_) | Expr::Wildcard(_) | Expr::Regex(_));
        if allowed != **select
            || !select.fields.iter().all(|field| is_stored(&field.expr))
            || !select.dimensions.iter().all(|dimension| is_stored(&dimension.expr))
        {
            return Err("the query must only select stored fields and tags, and filter them with WHERE");
        }
        allowed.dimensions = vec![Dimension { expr: Expr::Wildcard(WildcardKind::All) }];
        let has_limits = [select.limit, select.offset, select.slimit, select.soffset] != [0; 4];
        if has_limits && allowed.dimensions != select.dimensions {
            return Err("a query with a limit or an offset needs GROUP BY *");
        }
        let unqualified = Measurement { database: None, retention_policy: None, name: source.name.clone() };
        allowed.sources = vec![Source::Measurement(unqualified)];
        Ok(Self {
            database: source.database.clone().filter(|name| !name.is_empty()),
            retention_policy: source.retention_policy.clone().filter(|name| !name.is_empty()),
            measurement: name.clone(),
            text: allowed.to_string(),
        })
    }
}
