//! Runs a typical dashboard query: the hourly mean temperature by city.
//!
//!     cargo run -p tidemark-client --example dashboard -- http://127.0.0.1:8086 DATABASE SINCE UNTIL
//!
//! SINCE and UNTIL are Unix times in seconds. To load data, run the `importer` example with the measurement
//! `air`.

use std::env;
use std::error::Error;

use serde::Deserialize;
use tidemark_client::Client;

/// A row: two columns, and the tag that the query groups by.
#[derive(Deserialize)]
struct Hour {
    /// Nanoseconds since the Unix epoch.
    time: i64,
    city: String,
    /// `None` for an hour without points.
    temperature: Option<f64>,
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [url, database, since, until] = arguments.as_slice() else {
        return Err("usage: dashboard URL DATABASE SINCE UNTIL".into());
    };
    let client = Client::new(url).database(database);
    let text = "SELECT mean(temperature) AS temperature FROM air WHERE time >= $since AND time < $until \
                GROUP BY time(1h), city";
    let hours = client
        .query(text)
        .bind("since", since.parse::<i64>()? * 1_000_000_000)
        .bind("until", until.parse::<i64>()? * 1_000_000_000)
        .rows::<Hour>()?;
    for hour in hours {
        let Hour { time, city, temperature } = hour?;
        let formatted = temperature.map_or("–".to_owned(), |number| format!("{number:.1} °C"));
        println!("{} {city}: {formatted}", time / 1_000_000_000);
    }
    Ok(())
}
