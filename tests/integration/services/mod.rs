//! Continuous queries, subscriptions and statistics.

mod continuous_query;
mod redelivery;
mod statistics;
mod subscription;
