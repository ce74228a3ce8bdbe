//! Authentication and authorization: credentials, privileges and the audit log.
//!
//! [`credentials`] verifies a [`token`] or a [`password`], and returns the [`caller`]. [`privilege`] decides
//! whether its user may run a statement, and [`audit`] logs changes and refusals. Users and their tokens are
//! stored in the cluster metadata. A [`web_token`] is not stored: its signature vouches for its user.
//!
//! This module must not know how a protocol carries credentials or how statements are executed. Nodes
//! authenticate each other in `cluster::rpc::auth`.

pub(crate) mod audit;
pub(crate) mod caller;
pub(crate) mod credentials;
pub(crate) mod password;
pub(crate) mod privilege;
pub(crate) mod token;
pub(crate) mod web_token;
