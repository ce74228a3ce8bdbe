//! Applies renames to a [`Schema`]. Unlike a copy, a renamed object keeps its queries and subscriptions.

use std::collections::BTreeMap;

use tidemark_influxql::ast::Statement;
use tidemark_influxql::parse_statement;

use super::{Schema, measurements};

/// New names by old name. They apply all at once, so two objects can swap theirs.
#[derive(Default)]
pub(crate) struct Renames {
    pub databases: BTreeMap<String, String>,
    /// The keys have the old name of the database.
    pub policies: BTreeMap<(String, String), String>,
}

impl Renames {
    pub(crate) fn database<'a>(&'a self, name: &'a str) -> &'a str {
        self.databases.get(name).map_or(name, String::as_str)
    }

    pub(crate) fn policy<'a>(&'a self, database: &str, name: &'a str) -> &'a str {
        self.policies.get(&(database.to_owned(), name.to_owned())).map_or(name, String::as_str)
    }

    pub(crate) fn apply(&self, schema: &mut Schema) {
        for database in &mut schema.databases {
            for query in &mut database.continuous_queries {
                if let Some(text) = self.rewrite(&query.query) {
                    query.query = text;
                }
            }
            for policy in &mut database.policies {
                policy.name = self.policy(&database.name, &policy.name).to_owned();
            }
            database.default_policy = self.policy(&database.name, &database.default_policy).to_owned();
            database.name = self.database(&database.name).to_owned();
        }
        for (name, _) in schema.users.iter_mut().flat_map(|user| &mut user.privileges) {
            *name = self.database(name).to_owned();
        }
    }

    /// Returns the text of a continuous query, if it changes. An invalid one is reported when it is created.
    fn rewrite(&self, text: &str) -> Option<String> {
        let Ok(Statement::CreateContinuousQuery(original)) = parse_statement(text) else { return None };
        let mut create = original.clone();
        create.database = self.database(&original.database).to_owned();
        for measurement in measurements(&mut create.select) {
            let database = measurement.database.as_deref().unwrap_or(&original.database);
            if let Some(name) = &mut measurement.retention_policy {
                *name = self.policy(database, name).to_owned();
            }
            if let Some(name) = &mut measurement.database {
                *name = self.database(name).to_owned();
            }
        }
        (create != original).then(|| Statement::CreateContinuousQuery(create).to_string())
    }
}
