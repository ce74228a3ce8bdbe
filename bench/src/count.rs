//! Counts the values that a server has stored, to verify a load.

use std::ops::Range;

use serde_json::Value;

use crate::client::{Client, encode};

/// Returns the number of values of `fields` in `measurements`. Both are InfluxQL, and may be patterns.
pub fn by_influxql(
    client: &mut Client,
    database: &str,
    fields: &str,
    measurements: &str,
) -> Result<u64, String> {
    let statement = format!("SELECT count({fields}) FROM {measurements}");
    let text = client.query(database, &statement)?;
    let json: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
    let result = &json["results"][0];
    if let Some(error) = result["error"].as_str() {
        return Err(format!("{statement} failed: {error}"));
    }
    let rows =
        result["series"].as_array().into_iter().flatten().filter_map(|series| series["values"][0].as_array());
    // The first column is the time. A count is null if the measurement lacks that field.
    Ok(rows.flat_map(|row| row.iter().skip(1)).filter_map(Value::as_u64).sum())
}

/// Returns the number of samples that VictoriaMetrics has for `selector` in a range of Unix times.
pub fn by_metricsql(client: &mut Client, selector: &str, seconds: Range<i64>) -> Result<u64, String> {
    // A window excludes its start. Without their names, series with the same labels would be duplicates.
    let window = seconds.end - seconds.start + 1;
    let query = format!("sum(count_over_time({selector}[{window}s]) keep_metric_names)");
    let response =
        client.get(&format!("/api/v1/query?nocache=1&query={}&time={}", encode(&query), seconds.end))?;
    if response.status != 200 {
        return Err(format!("{query} failed with status {}", response.describe()));
    }
    let json: Value = serde_json::from_slice(&response.body).map_err(|error| error.to_string())?;
    let count = json["data"]["result"][0]["value"][1].as_str().and_then(|text| text.parse::<f64>().ok());
    Ok(count.unwrap_or(0.0) as u64)
}
