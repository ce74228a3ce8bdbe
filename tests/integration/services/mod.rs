//! Continuous queries, subscriptions and statistics.

mod alerts;
mod continuous_query;
mod redelivery;
mod statistics;
mod subscription;
mod subscription_failures;
