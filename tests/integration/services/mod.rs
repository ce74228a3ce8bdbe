//! Continuous queries, subscriptions and statistics.

mod alerts;
mod continuous_query;
mod durable_queue;
mod failing_queries;
mod redelivery;
mod series_limit;
mod statistics;
mod subscription;
mod subscription_backlog;
mod subscription_failures;
