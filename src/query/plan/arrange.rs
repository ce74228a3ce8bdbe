//! Plans the steps that follow the computation of a query's rows: HAVING, ORDER BY and the limits.
//!
//! The query without these clauses becomes the only source. Values that the clauses need but the query does
//! not select are added to it as hidden columns.

use std::collections::HashMap;

use tidemark_engine::scan::filter::IntegerDivision;
use tidemark_influxql::ast::{DataType, Expr, Field, VarRef};

use super::eval::ColumnExpr;
use super::grouped_tags::GroupedTags;
use super::operators::{Arrangement, Operator, SortKey};
use super::planner::Planner;
use super::rewrite::{ResolvedSelect, ResolvedSource, type_in_sources};
use super::tree::{Output, Plan};
use super::types::{Type, check_cases, is_scalar_function};
use crate::compile::CompiledSelect;
use crate::compile::columns::{column_names, output_fields};
use crate::compile::date_part::DATE_PART;
use crate::compile::walk::{collect_refs, replace_outermost};
use crate::error::{QueryError, Result, bail};

impl ResolvedSelect {
    pub(super) fn is_arranged(&self) -> bool {
        let statement = &self.compiled.statement;
        // SLIMIT is otherwise passed down to the scans, before a subquery has chosen its series.
        self.chooses_series()
            || ((statement.slimit, statement.soffset) != (0, 0) && self.has_choosing_subquery())
    }

    /// Returns the names in a raw query's ORDER BY that are not columns, GROUP BY tags or names in a source.
    pub(super) fn unknown_sort_names(&self, outer_tags: &GroupedTags<'_>) -> Vec<String> {
        let CompiledSelect { statement, is_raw, time_name, .. } = &self.compiled;
        if !is_raw || !statement.sorts_by_values() || self.sources.is_empty() {
            return Vec::new();
        }
        let columns = column_names(&self.fields, Some(time_name));
        let is_unknown = |name: &String| {
            name != "time"
                && !columns.contains(name)
                && !self.dimensions.contains(name)
                && !outer_tags.contains(name)
                && type_in_sources(&self.sources, &VarRef::new(name)) == Type::Unknown
        };
        statement.sort_fields.iter().filter_map(|field| field.name.clone()).filter(is_unknown).collect()
    }

    /// Returns whether the query or a subquery has a measurement with fields in its time range.
    fn reads_measurement(&self) -> bool {
        self.sources.iter().any(|source| match source {
            ResolvedSource::Measurement(it) => !it.schema.fields.is_empty(),
            ResolvedSource::Subquery(inner) => inner.reads_measurement(),
        })
    }

    fn chooses_series(&self) -> bool {
        let statement = &self.compiled.statement;
        statement.having.is_some() || statement.sorts_by_values() || self.is_combined()
    }

    fn has_choosing_subquery(&self) -> bool {
        self.sources.iter().any(|source| {
            let ResolvedSource::Subquery(inner) = source else { return false };
            inner.chooses_series() || inner.has_choosing_subquery()
        })
    }
}

impl Planner<'_> {
    pub(super) async fn plan_arranged(
        &self,
        dimensions: Vec<String>,
        outer_dimension_count: usize,
        outer_tags: &[String],
    ) -> Result<Plan> {
        let (compiled, statement) = (&self.resolved.compiled, &self.resolved.compiled.statement);
        let mut inner = self.resolved.clone();
        inner.clear_limits();
        inner.compiled.statement.fields.clone_from(&inner.fields);
        let names = column_names(&output_fields(&inner.compiled.statement), None);
        self.consume_cpu_budget(3 * names.len()).await?;

        let having = statement.having.clone().map(|having| with_hidden_calls(having, &mut inner.fields));
        let mut refs = Vec::new();
        having.iter().for_each(|having| collect_refs(having, &mut refs));
        having.iter().try_for_each(|having| check_cases(having, &|var| inner.type_of_column(&var.name)))?;
        let is_tag = |var: &VarRef| var.data_type == Some(DataType::Tag) && !names.contains(&var.name);
        if let Some(var) = refs.iter().find(|var| var.data_type.is_some() && !is_tag(var)) {
            bail!("{var} is not supported in HAVING; use an alias");
        }
        // Hidden columns alone make no result.
        if names.is_empty() {
            inner.sources.clear();
        }
        let sorted = || statement.sort_fields.iter().filter_map(|field| field.name.as_ref());
        for name in
            sorted().filter(|name| compiled.is_raw && !names.contains(name) && !dimensions.contains(name))
        {
            let data_type = inner.absent_sort_tags.contains(name).then_some(DataType::Tag);
            let expr = Expr::VarRef(VarRef { name: name.clone(), data_type });
            if inner.type_of(&expr)? == Type::Tag {
                // The hidden column is only for sorting.
                if refs.iter().any(|var| var.name == *name) {
                    return Err(unknown_column("HAVING", name));
                }
                inner.fields.push(Field { expr, alias: Some(name.clone()) });
            }
        }
        let is_used =
            |tag: &&String| refs.iter().map(|var| &var.name).chain(sorted()).any(|name| name == *tag);
        let tags: Vec<String> = outer_tags.iter().chain(dimensions.iter().filter(is_used)).cloned().collect();
        let source = self.for_select(&inner).plan_rows(dimensions.clone(), dimensions.len(), &tags).await?;

        let mut positions: HashMap<&str, usize> = HashMap::new();
        for (at, name) in source.names.iter().chain(&source.point_tags).chain(&tags).enumerate() {
            positions.entry(name).or_insert(at);
        }
        // Without data, a wildcard has no columns and no name is known.
        let has_schema = self.resolved.reads_measurement() && !names.is_empty();
        let column = |clause: &str, name: &str| match positions.get(name) {
            None if has_schema => Err(unknown_column(clause, name)),
            position => Ok(position.copied()),
        };
        refs.iter().try_for_each(|var| column("HAVING", &var.name).map(drop))?;
        let having = having.as_ref().map(|having| {
            ColumnExpr::compile(having, IntegerDivision::Float, &|expr| match expr {
                Expr::VarRef(var) => Some(positions.get(var.name.as_str()).copied()),
                _ => None,
            })
        });
        let mut series_order = Vec::new();
        for field in statement.sort_fields.iter().filter(|_| statement.sorts_by_values()) {
            let name = field.name.as_ref().filter(|name| *name != "time" && **name != compiled.time_name);
            let column = name.map(|name| column("ORDER BY", name)).transpose()?.flatten();
            series_order.push(SortKey { column, ascending: field.ascending });
        }
        let mut row_order = series_order.clone();
        if !compiled.date_parts.is_empty() {
            row_order.push(SortKey { column: None, ascending: compiled.ascending });
        }
        let tag_columns = (source.names.len()..).take(source.point_tags.len() + outer_tags.len());
        let mut plan = Plan {
            operator: Operator::Arrange(Arrangement { having: having.transpose()?, row_order, series_order }),
            outer_dimension_count,
            outputs: (0..names.len()).chain(tag_columns).map(Output::Aux).collect(),
            names,
            point_tags: source.point_tags.clone(),
            ascending: compiled.outer_ascending.unwrap_or(compiled.ascending),
            ..self.empty_plan(dimensions)
        };
        plan.push_source(source);
        Ok(plan)
    }
}

pub(super) fn unknown_column(clause: &str, name: &str) -> QueryError {
    QueryError::statement(format!("{name} in {clause} is neither an output column nor a GROUP BY tag"))
}

/// Appends the calls of a condition to `fields`, and replaces them with references to those columns.
fn with_hidden_calls(mut condition: Expr, fields: &mut Vec<Field>) -> Expr {
    let mut names = HashMap::new();
    replace_outermost(&mut condition, &mut |expr| {
        if !matches!(expr, Expr::Call(call) if call.name == DATE_PART || !is_scalar_function(&call.name)) {
            return None;
        }
        let name = names.entry(expr.to_string()).or_insert_with(|| {
            let name = format!("\0{}", fields.len());
            fields.push(Field { expr: expr.clone(), alias: Some(name.clone()) });
            name
        });
        Some(Expr::var(name.clone()))
    });
    condition
}
