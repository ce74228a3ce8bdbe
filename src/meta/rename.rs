//! Prepares the rename of a database or a retention policy.
//!
//! Files, WAL entries, hints and pending deletes refer to ids, so a rename changes only the metadata. The
//! proposer rewrites the continuous queries, because the state machine must not depend on the parser's
//! version.

use std::fmt;

use tidemark_engine::binary_struct;
use tidemark_engine::data::binary::BinaryCodec;
use tidemark_influxql::ast::{Measurement, SelectStatement, Source, Statement};
use tidemark_influxql::parse_statement;
use tidemark_model::series_key;

use crate::data::ClusterMeta;
use crate::error::MetaError;

/// The name of a database, or of one of its retention policies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerName {
    pub database: String,
    pub retention_policy: Option<String>,
}

impl fmt::Display for ContainerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.database)?;
        self.retention_policy.iter().try_for_each(|policy| write!(f, ".{policy}"))
    }
}

/// The arguments of [`Command::Rename`](crate::Command::Rename).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenamePlan {
    pub(crate) from: ContainerName,
    pub(crate) to: String,
    /// The new text of each continuous query of the cluster, in order, if it changes.
    pub(crate) queries: Vec<Option<String>>,
    /// The [`hash_queries`] of the metadata that `queries` was made from.
    pub(crate) basis: u64,
}

binary_struct!(ContainerName { database, retention_policy });
binary_struct!(RenamePlan { from, to, queries, basis });

impl RenamePlan {
    /// Plans a rename. Fails if a continuous query that may use the old name cannot be parsed.
    pub fn new(meta: &ClusterMeta, from: ContainerName, to: &str) -> Result<Self, MetaError> {
        let mut plan = Self { from, to: to.to_owned(), queries: Vec::new(), basis: hash_queries(meta) };
        for database in &meta.databases {
            for info in &database.continuous_queries {
                let text = match parse_statement(&info.query) {
                    Ok(statement) => plan.rewrite(&statement),
                    Err(_) if !info.query.contains(&plan.from.database) => None,
                    Err(_) => {
                        let (database, name) = (database.name.clone(), info.name.clone());
                        return Err(MetaError::InvalidContinuousQuery { database, name });
                    }
                };
                plan.queries.push(text);
            }
        }
        Ok(plan)
    }

    fn rewrite(&self, statement: &Statement) -> Option<String> {
        let Statement::CreateContinuousQuery(original) = statement else { return None };
        let mut create = original.clone();
        self.rewrite_select(&mut create.select, &original.database);
        if self.from.retention_policy.is_none() && create.database == self.from.database {
            create.database.clone_from(&self.to);
        }
        (create != *original).then(|| Statement::CreateContinuousQuery(create).to_string())
    }

    /// `owner` is the database of the query, to which unqualified names refer.
    fn rewrite_select(&self, select: &mut SelectStatement, owner: &str) {
        for source in &mut select.sources {
            match source {
                Source::Measurement(measurement) => self.rewrite_measurement(measurement, owner),
                Source::Subquery(inner) => self.rewrite_select(inner, owner),
            }
        }
        select.target.iter_mut().for_each(|target| self.rewrite_measurement(&mut target.measurement, owner));
    }

    fn rewrite_measurement(&self, measurement: &mut Measurement, owner: &str) {
        if measurement.database.as_deref().unwrap_or(owner) != self.from.database {
            return;
        }
        let name = match &self.from.retention_policy {
            None => measurement.database.as_mut(),
            Some(old) => measurement.retention_policy.as_mut().filter(|name| **name == *old),
        };
        if let Some(name) = name {
            name.clone_from(&self.to);
        }
    }
}

/// Returns a hash of the texts of all continuous queries. Like the hash of a series key, it is the same in
/// every release.
pub(crate) fn hash_queries(meta: &ClusterMeta) -> u64 {
    let mut bytes = Vec::new();
    for info in meta.databases.iter().flat_map(|database| &database.continuous_queries) {
        info.query.put(&mut bytes);
    }
    series_key::hash(&bytes)
}
