//! One series of a query result.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::Value;

/// Consecutive rows of one series in a query result.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Series {
    /// The measurement.
    pub name: String,
    /// The tags that the query groups by.
    pub tags: BTreeMap<String, String>,
    /// The column names.
    pub columns: Vec<String>,
    /// The rows. Each has one value per column, in the order of `columns`.
    pub values: Vec<Vec<Value>>,
}
