//! Authentication and authorization: credentials, password hashes and privileges.
//!
//! [`credentials`] verifies a user's password against a hash from [`password`], and [`privilege`] decides
//! whether that user may run a statement. Users are stored in the cluster metadata.
//!
//! This module must not know how a protocol carries credentials or how statements are executed. Nodes
//! authenticate each other in `cluster::rpc::auth`.

pub(crate) mod credentials;
pub(crate) mod password;
pub(crate) mod privilege;
