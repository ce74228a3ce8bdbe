//! Looks up which columns of a query's result are tags or integers, for the formats `line` and `flatcsv`.

use std::cell::OnceCell;
use std::collections::{HashMap, HashSet};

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
        Some(first) => query.schema(first.database.as_ref(), &query.all_sources()),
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
    /// Maps each alias of a plain field to the field.
    aliases: HashMap<String, String>,
    /// The field keys of all `sources`, if those can be several measurements.
    shared_fields: OnceCell<HashSet<String>>,
}

impl Query {
    fn new(connection: &Connection, request: &QueryRequest) -> Self {
        let statements = parse_query(&request.text, &Parameters::new()).map(|query| query.statements);
        let (mut sources, mut selected_tags) = (Vec::new(), HashSet::new());
        let mut aliases = HashMap::new();
        for statement in statements.unwrap_or_default() {
            let Statement::Select(select) = statement else { continue };
            selected_tags.extend(tags_in_select_list(&select));
            aliases.extend(select.fields.iter().filter_map(|field| match &field.expr {
                Expr::VarRef(var) => Some((field.alias.clone()?, var.name.clone())),
                _ => None,
            }));
            sources.extend(select.sources.into_iter().filter_map(|source| match source {
                Source::Measurement(measurement) => Some(measurement),
                Source::Subquery(_) => None,
            }));
        }
        let (connection, default_database) = (connection.clone(), request.database.clone());
        Self { connection, default_database, sources, selected_tags, aliases, shared_fields: OnceCell::new() }
    }

    fn all_sources(&self) -> String {
        Vec::from_iter(self.sources.iter().map(Measurement::to_string)).join(", ")
    }

    fn shared_fields(&self) -> &HashSet<String> {
        self.shared_fields.get_or_init(|| match &self.sources[..] {
            [] | [Measurement { name: MeasurementName::Name(_), .. }] => HashSet::new(),
            [first, ..] => {
                let text = format!("SHOW FIELD KEYS FROM {}", self.all_sources());
                self.rows(first.database.as_ref(), text).into_iter().map(|(key, _)| key).collect()
            }
        })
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

    /// Returns the first two columns of a listing.
    fn rows(&self, database: Option<&String>, text: String) -> Vec<(String, String)> {
        let database = database.unwrap_or(&self.default_database).clone();
        let request = QueryRequest { text, database, ..QueryRequest::default() };
        let response = self.connection.query_buffered(&request).unwrap_or_default();
        let cell = |row: &[_], at| row.get(at).map(value_to_string).unwrap_or_default();
        Vec::from_iter(response.rows().map(|row| (cell(row, 0), cell(row, 1))))
    }

    fn schema(&self, database: Option<&String>, from: &str) -> Schema {
        let fields = self.rows(database, format!("SHOW FIELD KEYS FROM {from}"));
        let field_keys = HashSet::<_>::from_iter(fields.iter().map(|(key, _)| key));
        let mut schema = Schema::default();
        for (key, _) in self.rows(database, format!("SHOW TAG KEYS FROM {from}")) {
            // A field of any source takes precedence, and `SELECT *` then numbers the tag's column.
            let is_hidden = field_keys.contains(&key) && !self.selected_tags.contains(&key);
            let numbered = format!("{key}_1");
            if !is_hidden {
                schema.tag_columns.insert(key.clone(), key.clone());
            }
            if !field_keys.contains(&numbered) {
                if is_hidden || !field_keys.contains(&key) && self.shared_fields().contains(&key) {
                    schema.tag_columns.entry(numbered).or_insert(key);
                }
            } else if is_hidden && !field_keys.contains(&format!("{numbered}_1")) {
                schema.tag_columns.insert(format!("{key}::tag"), key.clone());
                schema.displacing_tags.push(key);
            }
        }
        let of_type = |wanted| fields.iter().filter(move |(_, kind)| kind == wanted).map(|(key, _)| key);
        // `SELECT` prefers floats to integers, and those to unsigned integers.
        schema.integer_suffixes.extend(of_type("unsigned").map(|key| (key.clone(), 'u')));
        schema.integer_suffixes.extend(of_type("integer").map(|key| (key.clone(), 'i')));
        of_type("float").for_each(|key| _ = schema.integer_suffixes.remove(key));
        let suffixes = &mut schema.integer_suffixes;
        let aliased = self.aliases.iter().filter(|(alias, _)| !field_keys.contains(alias));
        let aliased =
            Vec::from_iter(aliased.filter_map(|(alias, key)| Some((alias.clone(), *suffixes.get(key)?))));
        suffixes.extend(aliased);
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
