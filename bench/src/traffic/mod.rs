//! Workloads that are shaped like the traffic of real senders, and the `traffic` command that writes them.

mod command;
mod generator;
mod iot;
mod logs;
mod prometheus;
mod signal;
mod telegraf;
#[cfg(test)]
mod tests;
mod workload;

pub use command::{Options, run};
