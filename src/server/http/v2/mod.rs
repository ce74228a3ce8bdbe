//! The management routes of the InfluxDB 2 API. A *bucket* is a retention policy, named `database/policy`.
//!
//! Every change is translated to InfluxQL, so it has the privileges, protections and guarantees of the same
//! statement in `/query`.

mod buckets;
mod delete;
mod organizations;
mod predicate;
mod request;

pub(super) use buckets::BUCKET_PATH;
#[cfg(feature = "sim")]
pub use delete::fuzz_delete;
pub(super) use organizations::ORGANIZATION_PATH;
