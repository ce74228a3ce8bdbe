//! The HTTP API and the other inputs.

mod bucket_names;
mod clients;
mod connections;
mod console;
mod hangup;
mod inputs;
mod large_requests;
mod late_requests;
mod malformed;
mod newer_apis;
mod prometheus;
pub mod prometheus_markers;
pub mod prometheus_read;
mod prometheus_v2;
mod refused;
mod rejects;
mod request_memory;
mod write_and_query;
