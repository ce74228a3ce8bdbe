//! Authentication, authorization and secrets.

mod append;
mod audit;
mod authentication;
mod node_credentials;
mod privileges;
mod safeguards;
mod secrets;
pub mod session;
mod tokens;
mod usage;
