//! Durable subscriptions.

mod cache;
mod files;
mod ledger;
mod queue;
mod record;
mod resources;
mod saved_state;
mod sender;
