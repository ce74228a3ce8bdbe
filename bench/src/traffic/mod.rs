//! Workloads that are shaped like the traffic of real senders, and the commands that write and query them.

mod command;
pub mod dashboard;
mod generator;
mod graphite;
mod iot;
mod load;
mod logs;
mod prometheus;
mod signal;
mod telegraf;
#[cfg(test)]
mod tests;
mod workload;

pub use command::{Options, run};
