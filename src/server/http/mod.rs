//! The HTTP API.
//!
//! A request passes through these stages: parse the URL and headers → route → authorize → run the handler →
//! write the audit log → add the common and CORS headers → write the access log → compress.
//!
//! Each core has its own [`Http`], which `state` defines. The handlers are its methods, one file per group of
//! endpoints, and `router` calls them. This module must not know how sockets are accepted or how the writer
//! and the executor are built: the server passes them in as [`HttpDependencies`].

mod access_log;
mod audit;
pub(crate) mod auth;
mod chunks;
mod cluster;
mod console;
mod continuous_query;
mod credentials;
mod debug;
mod decommission;
mod encode_sink;
mod form;
#[cfg(feature = "sim")]
pub mod fuzz;
mod head;
pub(crate) mod log_queue;
mod memory;
mod node_stats;
mod origin;
mod parameters;
mod ping;
mod prometheus;
mod query;
mod query_text;
mod reject_watch;
mod rejects;
mod reply;
pub(crate) mod request_track;
mod router;
mod spill;
mod state;
mod throttle;
mod transfer;
mod v2;
mod v3;
pub(crate) mod waiting;
mod write;
mod write_report;
mod write_target;

pub(crate) use access_log::AccessLog;
pub(crate) use head::Head;
pub(crate) use memory::RequestPools;
pub(crate) use parameters::Parameters;
pub use reply::INFLUXDB_VERSION;
pub(crate) use spill::SpillDirectory;
pub(crate) use state::{Http, HttpDependencies};
