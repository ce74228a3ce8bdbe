//! Restoring from a backup.

mod catch_up;
mod credentials_and_limits;
mod field_types;
mod restore_gaps;
mod restore_influxdb;
mod restore_merge;
mod restore_plan;
mod restore_query_chains;
mod restore_schema_changes;
mod restore_selection;
