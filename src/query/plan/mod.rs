//! Turns a SELECT into a plan: the columns to read, the aggregates to push down to the cores, the function
//! calls to run, and the output columns.
//!
//! Planning has five stages:
//! - [`compile`] runs the semantic checks and finds the time range ([`condition`]) and the windows.
//! - [`rewrite`] resolves sources, [`wildcards`] and [`types`].
//! - [`plan`] builds the scans ([`inputs`], [`where_clause`]), the [`calls`] and the output columns
//!   ([`columns`], [`eval`]). [`combine`] and [`arrange`] build plans that read other plans.
//! - [`subqueries`] decides how each query reads its subqueries.
//! - [`pushdown`] decides which work the cores do.

mod ambiguity;
pub(crate) mod arrange;
pub(crate) mod calls;
mod case;
pub(crate) mod case_names;
pub(crate) mod combine;
mod derived;
mod earlier_types;
pub(crate) mod eval;
pub(crate) mod grouped_tags;
pub(crate) mod inputs;
mod join;
pub(crate) mod operators;
pub(crate) mod partials;
pub(crate) mod placeholders;
mod planner;
pub(crate) mod prune;
pub(crate) mod pushdown;
pub(crate) mod rewrite;
mod row_order;
mod schedule;
mod static_checks;
pub(crate) mod subqueries;
mod tree;
pub(crate) mod types;
pub(crate) mod where_clause;
mod wildcards;

pub(crate) use planner::plan;
pub(crate) use row_order::RowOrder;
pub use static_checks::{check_continuous_query, check_extensions};
pub(crate) use tree::{
    CallInput, CallNode, CallPlan, MeasurementScan, Output, Plan, PlannedSource, SubquerySource,
};
