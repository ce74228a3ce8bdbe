//! Moving data from and to InfluxDB.

mod export;
pub mod export_parquet;
mod finish;
mod guide;
mod import;
pub mod import_metadata;
pub mod import_schema_changes;
pub mod import_sources;
mod import_v2;
mod import_v2_metadata;
mod import_v2_samples;
mod import_versions;
pub mod move_in;
mod verify;
