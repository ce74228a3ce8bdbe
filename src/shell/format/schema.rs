//! What a result does not say about its columns: which are tags and, in JSON, which are integers.

use std::collections::HashMap;

use crate::response::Series;

#[derive(Debug, Clone, Default)]
pub(crate) struct Schema {
    /// Maps the name of each column that holds a tag to the tag's key.
    pub tag_columns: HashMap<String, String>,
    /// Maps each integer field to its line protocol suffix, `i` or `u`.
    pub integer_suffixes: HashMap<String, char>,
    /// The tags `KEY` whose measurement has the fields `KEY` and `KEY_1`. `SELECT *` calls such a tag
    /// `KEY_1`, and the second field `KEY_1_1`.
    pub displacing_tags: Vec<String>,
}

/// Returns the schema of the named measurement.
pub(crate) type SchemaSource = Box<dyn FnMut(&str) -> Schema>;

impl Schema {
    /// Gives displaced fields their names back, and calls the tags that displaced them `KEY::tag`.
    pub(super) fn restore_names(&self, columns: &mut [String]) {
        for key in &self.displacing_tags {
            let find = |suffix| columns.iter().position(|column| column.strip_prefix(key) == Some(suffix));
            if let (Some(tag), Some(field)) = (find("_1"), find("_1_1")) {
                columns[field] = std::mem::replace(&mut columns[tag], format!("{key}::tag"));
            }
        }
    }

    /// Returns the key of the tag in a column, unless the series is already grouped by that tag.
    pub(super) fn tag_key(&self, series: &Series, column: &str) -> Option<&str> {
        self.tag_columns.get(column).map(String::as_str).filter(|key| !series.tags.contains_key(*key))
    }
}
