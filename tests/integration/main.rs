//! Integration tests that start real server processes and use them as clients do.
//!
//! Tests are grouped by feature. Scripts select files with filters such as `cluster::`, which match
//! substrings, so a directory's name must not end with the name of a file.

mod backups;
mod clustering;
mod documentation;
mod durability;
mod environment;
mod migration;
#[path = "../oracle/mod.rs"]
mod oracle;
mod protocols;
mod queries;
mod releases;
mod restores;
mod security;
mod services;
mod support;
mod tools;
