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
//! client.query("CREATE DATABASE weather").execute()?;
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
//! * [`Point`] builds a point and escapes its names and values for line protocol.
//! * [`Client`] writes points, waits until they are stored, and retries after transient errors.
//!   With [several addresses](Client::with_addresses), it fails over between the nodes of a cluster.
//! * [`Writer`] batches points from many threads in a bounded buffer. It reports failed batches from `flush`
//!   or through a callback.
//! * [`Query`] binds parameters and streams the result as rows of your own type.
//!
//! These types block. The [`asynchronous`] module has async versions that work with any runtime. The crate
//! does not depend on the server's code and uses only `/write`, `/query`, `/ping` and `/ready`.

pub mod asynchronous;
mod buffer;
mod client;
mod error;
mod error_kind;
mod failover;
mod failures;
#[doc(hidden)]
pub mod internal;
mod line;
mod nodes;
mod point;
mod query;
mod request;
mod resend;
mod retries;
mod row;
mod series;
mod transport;
mod unwritten;
mod value;
mod writer;
mod writer_options;

pub use client::Client;
pub use error::Error;
pub use point::Point;
pub use query::{Query, Rows, SeriesParts, identifier};
pub use request::{Consistency, Precision};
pub use series::Series;
pub use unwritten::{Unwritten, UnwrittenBatch};
pub use value::Value;
pub use writer::Writer;
#[allow(deprecated, reason = "re-exports the old name for existing users")]
pub use writer_options::Batching;
pub use writer_options::WriterOptions;
