//! Turns a SELECT into a plan: the columns to read, the aggregates to push down to the cores, the function
//! calls to run, and the output columns.
//!
//! Planning has four stages:
//! - [`compile`] runs the semantic checks and finds the time range ([`condition`]) and the windows.
//! - [`rewrite`] resolves sources, wildcards and [`types`].
//! - [`plan`] builds the scans ([`inputs`], [`where_clause`], [`partials`]), the [`calls`] and the output
//!   columns ([`columns`], [`eval`]).
//! - [`pushdown`] passes a LIMIT down to subqueries.

pub mod calls;
pub mod columns;
pub mod compile;
pub mod condition;
pub mod eval;
pub mod inputs;
pub mod partials;
pub mod placeholders;
mod planner;
pub mod prune;
pub mod pushdown;
pub mod rewrite;
pub mod time_literal;
mod tree;
pub mod types;
pub mod where_clause;

pub use planner::plan;
pub use tree::{
    CallInput, CallNode, CallPlan, MeasurementScan, Output, Plan, PlannedSource, Prefix, SubqueryRead,
};
