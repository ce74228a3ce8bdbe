//! Looks up which columns of a query's result are tags or integers, for the formats `line` and `flatcsv`.

use std::collections::HashSet;

use tidemark_influxql::ast::{DataType, Expr, SelectStatement};
use tidemark_influxql::{
    Measurement, MeasurementName, Parameters, Source, Statement, parse_query, quote_ident,
};

use super::connection::{Connection, QueryRequest};
use super::format::{Schema, SchemaSource};
use super::response::value_to_string;

/// Returns a callback that fetches the schema of one measurement of the result.
pub(crate) fn for_each_measurement(connection: &Connection, request: &QueryRequest) -> SchemaSource {
    let query = Query::new(connection, request);
    Box::new(move |measurement| query.measurement_schema(measurement))
}

/// Returns a callback that fetches one schema for all measurements that the query selects.
pub(crate) fn for_all_measurements(connection: &Connection, request: &QueryRequest) -> SchemaSource {
    let query = Query::new(connection, request);
    Box::new(move |measurement| match query.sources.first() {
        Some(first) => {
            let from = Vec::from_iter(query.sources.iter().map(Measurement::to_string)).join(", ");
            query.schema(first.database.as_ref(), &from)
        }
        None => query.measurement_schema(measurement),
    })
}

struct Query {
    connection: Connection,
    default_database: String,
    /// The measurements in the `FROM` clauses, without those of subqueries.
    sources: Vec<Measurement>,
    /// The names that are selected with `::tag`.
    selected_tags: HashSet<String>,
}

impl Query {
    fn new(connection: &Connection, request: &QueryRequest) -> Self {
        let statements = parse_query(&request.text, &Parameters::new()).map(|query| query.statements);
        let (mut sources, mut selected_tags) = (Vec::new(), HashSet::new());
        for statement in statements.unwrap_or_default() {
            let Statement::Select(select) = statement else { continue };
            selected_tags.extend(tags_in_select_list(&select));
            sources.extend(select.sources.into_iter().filter_map(|source| match source {
                Source::Measurement(measurement) => Some(measurement),
                Source::Subquery(_) => None,
            }));
        }
        let (connection, default_database) = (connection.clone(), request.database.clone());
        Self { connection, default_database, sources, selected_tags }
    }

    fn measurement_schema(&self, measurement: &str) -> Schema {
        // Field types differ between databases and between retention policies, so use those of the query.
        let name = MeasurementName::Name(measurement.to_owned());
        let source = self.sources.iter().find(|source| source.name == name).or(self.sources.first());
        let from = match source.and_then(|source| source.retention_policy.as_ref()) {
            Some(policy) => format!("{}.{}", quote_ident(policy), quote_ident(measurement)),
            None => quote_ident(measurement),
        };
        self.schema(source.and_then(|source| source.database.as_ref()), &from)
    }

    fn schema(&self, database: Option<&String>, from: &str) -> Schema {
        let database = database.unwrap_or(&self.default_database);
        let rows = |text: String| {
            let request = QueryRequest { text, database: database.clone(), ..QueryRequest::default() };
            let response = self.connection.query_buffered(&request).unwrap_or_default();
            let cell = |row: &[_], at| row.get(at).map(value_to_string).unwrap_or_default();
            Vec::from_iter(response.rows().map(|row| (cell(row, 0), cell(row, 1))))
        };
        let fields = rows(format!("SHOW FIELD KEYS FROM {from}"));
        let field_keys = HashSet::<_>::from_iter(fields.iter().map(|(key, _)| key));
        let mut schema = Schema::default();
        for (key, _) in rows(format!("SHOW TAG KEYS FROM {from}")) {
            // A field takes precedence, and `SELECT *` then numbers the tag's column.
            let is_hidden = field_keys.contains(&key) && !self.selected_tags.contains(&key);
            let column = if is_hidden { format!("{key}_1") } else { key.clone() };
            if !is_hidden || !field_keys.contains(&column) {
                schema.tag_columns.insert(column, key);
            }
        }
        let of_type = |wanted| fields.iter().filter(move |(_, kind)| kind == wanted).map(|(key, _)| key);
        // `SELECT` prefers floats to integers, and those to unsigned integers.
        schema.integer_suffixes.extend(of_type("unsigned").map(|key| (key.clone(), 'u')));
        schema.integer_suffixes.extend(of_type("integer").map(|key| (key.clone(), 'i')));
        of_type("float").for_each(|key| _ = schema.integer_suffixes.remove(key));
        schema
    }
}

fn tags_in_select_list(select: &SelectStatement) -> impl Iterator<Item = String> {
    select.fields.iter().filter_map(|field| match &field.expr {
        Expr::VarRef(var) if var.data_type == Some(DataType::Tag) && field.alias.is_none() => {
            Some(var.name.clone())
        }
        _ => None,
    })
}
