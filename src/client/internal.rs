//! What Tidemark's shell and tools share with this crate. It is not part of the API, and may change in any
//! release.

pub use crate::error_kind::{
    ErrorKind, LineErrors, is_error_page, names_object, reports_changed_source, syntax_error_position,
};
pub use crate::failover::{Fault, Health, Outcome, Policy, try_nodes};
pub use crate::resend::Resend;
