//! Starts real nodes and speaks to them as clients do.

mod authentication;
mod backup;
mod cancellation;
mod clients;
mod cluster;
mod console;
mod continuous_query;
mod full;
mod hangup;
mod hostile;
mod incomplete_backup;
mod inputs;
mod inspect;
mod kill;
mod limits;
mod machine;
mod malformed;
mod move_in;
mod nodes;
#[path = "../oracle/mod.rs"]
mod oracle;
mod partitions;
mod power;
mod prometheus;
mod query;
mod refused;
mod rejects;
mod released;
mod restart;
mod safeguards;
mod shell;
mod start;
mod statistics;
mod subscription;
mod support;
mod write_and_query;
