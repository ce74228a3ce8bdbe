//! A query of a dashboard: its request in each dialect, and the check of its result.

use std::collections::HashSet;

use serde_json::Value;

use crate::client::encode;
use crate::target::{Dialect, Target};
use crate::traffic::workload::Workload;

/// The samples of a series in one window of a graph, as with Grafana's `$__rate_interval`.
const INTERVALS_PER_STEP: u32 = 4;

/// In its text, `$range` stands for the condition on time, and `$step` for the length of a window.
pub struct Query {
    pub name: &'static str,
    influxql: String,
    victoria: Option<Victoria>,
}

enum Victoria {
    Graph(String),
    LabelValues { label: &'static str, selector: String },
}

impl Query {
    pub fn new(name: &'static str, influxql: impl Into<String>) -> Self {
        Self { name, influxql: influxql.into(), victoria: None }
    }

    /// Adds the MetricsQL of a panel.
    pub fn graph(self, expression: impl Into<String>) -> Self {
        Self { victoria: Some(Victoria::Graph(expression.into())), ..self }
    }

    /// Adds VictoriaMetrics' form of a variable. An empty selector matches all series.
    pub fn label_values(self, label: &'static str, selector: impl Into<String>) -> Self {
        Self { victoria: Some(Victoria::LabelValues { label, selector: selector.into() }), ..self }
    }

    /// Returns the path of the request, or `None` if the server's dialect lacks the query.
    pub fn path(&self, target: &Target, workload: &Workload) -> Option<String> {
        let step = i64::from(INTERVALS_PER_STEP) * workload.profile().interval_seconds;
        let start = workload.start;
        let end = start + step * i64::from(workload.cycles().div_ceil(INTERVALS_PER_STEP));
        let range = format!("time >= {start}s AND time < {end}s");
        let expand =
            |text: &str| encode(&text.replace("$range", &range).replace("$step", &format!("{step}s")));
        if target.dialect == Dialect::Influx {
            return Some(format!(
                "/query?db={}&epoch=ms&q={}",
                encode(&target.database),
                expand(&self.influxql)
            ));
        }
        Some(match self.victoria.as_ref()? {
            // Its windows include their end instead of their start, so they end a millisecond earlier.
            Victoria::Graph(expression) => format!(
                "/api/v1/query_range?nocache=1&start={}.999&end={end}&step={step}&query={}",
                start + step - 1,
                expand(expression)
            ),
            Victoria::LabelValues { label, selector } => {
                let filter = if selector.is_empty() { "" } else { "&match%5B%5D=" };
                format!("/api/v1/label/{label}/values?start={start}&end={end}{filter}{}", encode(selector))
            }
        })
    }

    /// Returns the number of a listing's distinct names, or of a panel's series that have a value. Fails if
    /// there are none, because a query that selects nothing would look fast.
    pub fn result_size(&self, dialect: Dialect, body: &[u8]) -> Result<usize, String> {
        let json: Value = serde_json::from_slice(body).map_err(|error| error.to_string())?;
        let result = &json["results"][0];
        if let Some(error) = result["error"].as_str() {
            return Err(error.to_owned());
        }
        let has_value = |series: &&Value| rows(series).any(|row| row.iter().skip(1).any(|it| !it.is_null()));
        let size = match (dialect, self.influxql.starts_with("SHOW")) {
            (Dialect::Influx, true) => {
                let names =
                    items(&result["series"]).iter().flat_map(rows).filter_map(|row| row.last()?.as_str());
                names.collect::<HashSet<_>>().len()
            }
            (Dialect::Influx, false) => items(&result["series"]).iter().filter(has_value).count(),
            (Dialect::Victoria, true) => items(&json["data"]).len(),
            (Dialect::Victoria, false) => items(&json["data"]["result"]).iter().filter(has_value).count(),
        };
        if size > 0 { Ok(size) } else { Err("the result is empty".to_owned()) }
    }
}

fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

fn rows(series: &Value) -> impl Iterator<Item = &[Value]> {
    items(&series["values"]).iter().map(items)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_without_names_or_values_are_errors() {
        let check = |dialect, text: &str, body: &str, expected: Option<usize>| {
            assert_eq!(Query::new("", text).result_size(dialect, body.as_bytes()).ok(), expected, "{body}");
        };
        let influx = |text, series: &str, expected| {
            check(Dialect::Influx, text, &format!(r#"{{"results":[{{"series":{series}}}]}}"#), expected);
        };
        influx("SHOW", "[]", None);
        influx("SHOW", r#"[{"values":[["k","a"],["k","b"]]},{"values":[["k","a"]]}]"#, Some(2));
        influx("SELECT", r#"[{"values":[[0,null]]}]"#, None);
        influx("SELECT", r#"[{"values":[[0,null],[1,2]]},{"values":[[0,null]]}]"#, Some(1));
        influx("SELECT", r#"[{"values":[[0,1]]}],"error":"timeout""#, None);
        check(Dialect::Victoria, "SHOW", r#"{"data":[]}"#, None);
        check(Dialect::Victoria, "SHOW", r#"{"data":["a","b"]}"#, Some(2));
        check(Dialect::Victoria, "SELECT", r#"{"data":{"result":[]}}"#, None);
        check(Dialect::Victoria, "SELECT", r#"{"data":{"result":[{"values":[[0,"1"]]}]}}"#, Some(1));
    }
}
