//! Authentication and authorization: credentials, password hashes and privileges.

pub mod credentials;
pub mod password;
pub mod privilege;
