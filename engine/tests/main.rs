//! Engine tests on a simulated disk. They share one binary because each additional binary would compile the
//! generic store again.

mod allocator;
mod corruption;
mod crash;
mod delete_cost;
mod drop_field;
mod export;
mod faults;
mod field_types;
mod file_format;
mod formats;
mod full_disk;
mod history;
mod idle;
mod memory;
mod oracle;
mod overwrites;
mod portability;
mod removal;
mod repair;
mod restore;
mod restore_order;
mod scan_cost;
mod schema_queries;
mod startup;
mod store_corruption;
mod support;
mod tag_sets;
mod tsm_sample;
mod union;
mod wal_limit;
mod wear;
