//! Durable subscriptions.

mod cache;
mod connection;
mod delivery;
mod files;
mod ledger;
mod progress;
mod queue;
mod record;
mod report;
mod request_body;
mod resources;
mod response;
mod saved_state;
mod sender;
