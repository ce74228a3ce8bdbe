//! Continuous queries, subscriptions and statistics.

mod alerts;
pub mod continuous_query;
mod durable_delivery;
mod durable_links;
mod durable_queue;
mod edge_site;
mod failing_queries;
mod redelivery;
mod series_limit;
mod statistics;
mod subscription;
mod subscription_backlog;
mod subscription_failures;
