//! The management routes of the InfluxDB 2 API. A *bucket* is a retention policy, named `database/policy`.
//! A plain name means the default policy of that database. An imported bucket keeps its own ID and name.
//!
//! Every change of a policy is translated to InfluxQL, so it has the privileges, protections and guarantees
//! of the same statement in `/query`.

mod buckets;
mod delete;
mod error;
mod mappings;
mod organizations;
mod predicate;
mod request;

pub(super) use buckets::BUCKET_PATH;
#[cfg(feature = "sim")]
pub use delete::fuzz_delete;
pub(super) use error::error_body;
pub(super) use mappings::MAPPING_PATH;
pub(super) use organizations::ORGANIZATION_PATH;
