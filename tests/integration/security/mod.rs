//! Authentication, authorization and secrets.

mod authentication;
mod node_credentials;
mod privileges;
mod safeguards;
mod secrets;
