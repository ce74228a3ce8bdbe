//! The binder, which turns the names in a compiled SELECT into typed columns.
//!
//! - [`select`] binds one query level after its subqueries, and returns a [`tree`] for the planner.
//! - [`scope`] holds the sources of a level, with their schemas from the [`catalog`]. [`names`] has the rules
//!   that decide what a name means there. [`from_list`] looks up many measurements at once.
//! - [`expr`] binds expressions and checks their [`types`]. [`comparisons`] finds those that can never match.
//! - [`wildcards`] and [`join`] prepare the select list, and [`results`] binds HAVING and ORDER BY.
//! - [`scalars`] binds casts and functions of time, and [`series`] computed tags and SORDER BY.
//! - [`numbers`] has the rules for quotients and NaN, in which the dialects differ.
//! - [`advice`] explains the mistakes that InfluxDB's clauses must accept, and [`quirks`] misleading results.
//! - [`skipped_values`] warns of a field that has two types in one shard group.
//!
//! No later stage reads a schema to interpret a name. A column keeps its name only as the key for storage.

mod advice;
pub(crate) mod catalog;
mod comparisons;
mod continuous;
mod expr;
mod from_list;
mod join;
mod names;
mod numbers;
mod quirks;
mod results;
mod scalars;
pub(crate) mod scan_filter;
mod scope;
mod select;
mod series;
mod skipped_values;
pub(crate) mod tree;
pub(crate) mod types;
mod wildcards;

pub use continuous::{check_continuous_query, check_stored_types};
pub(crate) use scalars::null_if_missing;
pub(crate) use select::bind;
