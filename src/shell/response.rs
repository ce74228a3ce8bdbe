//! Query responses as the shell deserializes them. Numbers retain their original text.

use serde::Deserialize;
use serde_json::{Map, Value};

/// One document from `/query`: a complete response, or one chunk of it.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct QueryResponse {
    pub results: Vec<StatementResult>,
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct StatementResult {
    pub series: Vec<Series>,
    pub messages: Vec<Message>,
    /// True if the result continues in a later chunk.
    pub partial: bool,
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Series {
    pub name: String,
    pub tags: Map<String, Value>,
    pub columns: Vec<String>,
    pub values: Vec<Vec<Value>>,
    /// True if the series continues in a later chunk.
    pub partial: bool,
    /// The type of the numbers in each column. Empty if the response was JSON.
    #[serde(skip)]
    pub number_types: Vec<Option<NumberType>>,
}

/// If the cells of a column differ, it has the greatest of their types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NumberType {
    /// Signed or unsigned. Servers without `typed=true` encode small values of both alike.
    Whole,
    Integer,
    Unsigned,
    Float,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Message {
    pub level: String,
    pub text: String,
}

impl QueryResponse {
    /// Returns the series of all statements.
    pub fn series(&self) -> impl Iterator<Item = &Series> {
        self.results.iter().flat_map(|result| &result.series)
    }

    /// Returns the rows of all series.
    pub fn rows(&self) -> impl Iterator<Item = &Vec<Value>> {
        self.series().flat_map(|series| &series.values)
    }

    /// Removes the messages that are advice, and returns their texts.
    pub(crate) fn take_advice(&mut self) -> Vec<String> {
        let results = self.results.iter_mut();
        let advice = results.flat_map(|result| result.messages.extract_if(.., |it| it.level == "advice"));
        advice.map(|message| message.text).collect()
    }

    /// Returns the top-level error, or else the first statement error.
    pub fn first_error(&self) -> Option<&str> {
        self.error.as_deref().or_else(|| self.results.iter().find_map(|result| result.error.as_deref()))
    }
}

impl Series {
    /// Returns the tags, sorted by key.
    pub(crate) fn sorted_tags(&self) -> Vec<(&str, &str)> {
        let mut tags: Vec<(&str, &str)> =
            self.tags.iter().map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default())).collect();
        tags.sort_unstable();
        tags
    }

    /// Returns `None` if the column has no numbers, or the response was JSON.
    pub(crate) fn number_type(&self, column: usize) -> Option<NumberType> {
        self.number_types.get(column).copied().flatten()
    }

    /// Returns whether this series has the same name, tags and columns as `other`.
    pub(crate) fn continues(&self, other: &Series) -> bool {
        self.name == other.name && self.tags == other.tags && self.columns == other.columns
    }

    /// Returns a copy of the series without its rows.
    pub(crate) fn header(&self) -> Series {
        Series {
            name: self.name.clone(),
            tags: self.tags.clone(),
            columns: self.columns.clone(),
            ..Self::default()
        }
    }
}

/// Formats a value as unquoted text. Null becomes the empty string.
pub(crate) fn value_to_string(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_text() {
        let text = r#"{"results":[{"statement_id":0,"series":[{"name":"m","columns":["time","v"],
            "values":[[1000000000000000001,1.50],[2,1e+21],[3,null]]}]}]}"#;
        let response: QueryResponse = serde_json::from_str(text).unwrap();
        let rows = &response.results[0].series[0].values;
        assert_eq!(value_to_string(&rows[0][0]), "1000000000000000001");
        assert_eq!(value_to_string(&rows[0][1]), "1.50");
        assert_eq!(value_to_string(&rows[1][1]), "1e+21");
        assert_eq!(value_to_string(&rows[2][1]), "");
    }

    #[test]
    fn first_error_finds_statement_and_top_level_errors() {
        let response: QueryResponse =
            serde_json::from_str(r#"{"results":[{"statement_id":0},{"statement_id":1,"error":"no"}]}"#)
                .unwrap();
        assert_eq!(response.first_error(), Some("no"));
        let response: QueryResponse = serde_json::from_str(r#"{"error":"bad"}"#).unwrap();
        assert_eq!(response.first_error(), Some("bad"));
    }
}
