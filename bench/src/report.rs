//! Prints benchmark results as a table and as a line of JSON.

use std::path::Path;

use comfy_table::{ContentArrangement, Table, presets};
use hdrhistogram::Histogram;
use serde_json::{Map, Value};

use crate::process::{self, Process};

/// Named results, in display order.
#[derive(Default)]
pub struct Report {
    rows: Vec<(String, Value)>,
}

impl Report {
    pub fn text(&mut self, name: &str, value: impl Into<String>) {
        self.rows.push((name.to_owned(), Value::from(value.into())));
    }

    pub fn count(&mut self, name: &str, value: u64) {
        self.rows.push((name.to_owned(), Value::from(value)));
    }

    /// Adds a number, rounded to four significant digits.
    pub fn number(&mut self, name: &str, value: f64) {
        self.rows.push((name.to_owned(), Value::from(round(value))));
    }

    /// Adds the server's memory and the size of its files, if they are known, after a load of `values`.
    pub fn memory_and_disk(&mut self, server: Option<&Process>, data_dir: Option<&Path>, values: u64) {
        if let Some(server) = server {
            let (now, peak) = server.memory();
            self.number("rss_mib", now as f64 / 1_048_576.0);
            self.number("rss_peak_mib", peak as f64 / 1_048_576.0);
        }
        if let Some(dir) = data_dir {
            let bytes = process::disk_bytes(dir);
            self.count("disk_bytes", bytes);
            self.number("disk_bytes_per_value", bytes as f64 / values as f64);
        }
    }

    pub fn print(&self, json: bool) {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY).set_content_arrangement(ContentArrangement::Disabled);
        for (name, value) in &self.rows {
            let shown = match value {
                Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            table.add_row(vec![name.replace('_', " "), shown]);
        }
        println!("{table}");
        if json {
            println!("{}", Value::Object(self.rows.iter().cloned().collect::<Map<_, _>>()));
        }
    }
}

pub fn histogram() -> Histogram<u64> {
    Histogram::new(3).expect("BUG: invalid histogram precision")
}

/// Returns a quantile of a histogram of microseconds, in milliseconds.
pub fn quantile_ms(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    histogram.value_at_quantile(quantile) as f64 / 1e3
}

/// Rounds to four significant digits. Returns 0 for NaN and infinities.
pub fn round(value: f64) -> f64 {
    if value == 0.0 || !value.is_finite() {
        return 0.0;
    }
    let scale = 10f64.powi(3 - value.abs().log10().floor() as i32);
    (value * scale).round() / scale
}
