//! A client for Tidemark and InfluxDB 1.x.
//!
//! ```no_run
//! use serde::Deserialize;
//! use tidemark_client::{Client, Point};
//!
//! #[derive(Deserialize)]
//! struct Air {
//!     time: i64,
//!     city: String,
//!     temperature: f64,
//! }
//!
//! # fn main() -> Result<(), tidemark_client::Error> {
//! let client = Client::new("http://127.0.0.1:8086").database("weather");
//! client.query("CREATE DATABASE weather").run()?;
//! client.write([Point::new("air").tag("city", "Oslo").field("temperature", -3.5)])?;
//!
//! let query = client.query("SELECT city, temperature FROM air WHERE city = $city").bind("city", "Oslo");
//! for air in query.rows::<Air>()? {
//!     let Air { time, city, temperature } = air?;
//!     println!("{time} {city}: {temperature} °C");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! * [`Point`] writes line protocol: any text stays text.
//! * [`Client`] sends points and waits until they are stored. It tries again what may succeed later.
//! * [`Writer`] gathers points of many threads into batches, in a buffer of limited size. It reports
//!   failed batches from `flush`, or to a callback.
//! * [`Query`] binds parameters and reads the answer piece by piece, as rows of your own type.
//!
//! These calls block; [`asynchronous`] has the same for tasks, on any runtime. The crate knows nothing of the server's code: what it uses are `/write`, `/query` and `/ping`.

pub mod asynchronous;
mod buffer;
mod client;
mod error;
mod failures;
mod line;
mod point;
mod query;
mod request;
mod retries;
mod row;
mod transport;
mod value;
mod writer;

pub use client::Client;
pub use error::Error;
pub use point::Point;
pub use query::{Query, Rows, Series, SeriesParts, identifier};
pub use request::{Consistency, Precision};
pub use value::Value;
pub use writer::{Batching, Unwritten, UnwrittenBatch, Writer};
