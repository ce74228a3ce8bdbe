//! Turns a bound SELECT into a plan: the columns to read, the aggregates to push down to the cores, the
//! function calls to run, and the output columns.
//!
//! - [`plan`] builds the scans and their [`inputs`], the [`calls`] and the output columns ([`eval`]).
//!   [`combine`], [`nested`], [`series`] and [`arrange`] build plans that read other plans.
//! - [`subqueries`] decides how each query reads its subqueries, and [`empty_windows`] which of them fill.
//! - [`pushdown`] decides which work the cores do.

pub(crate) mod arrange;
pub(crate) mod calls;
pub(crate) mod combine;
mod counters;
pub(crate) mod date_parts;
mod derived;
mod empty_windows;
pub(crate) mod eval;
pub(crate) mod inputs;
pub(crate) mod nested;
pub(crate) mod operators;
pub(crate) mod partials;
mod planner;
pub(crate) mod pushdown;
mod row_order;
pub(crate) mod series;
pub(crate) mod subqueries;
mod tree;

pub(crate) use planner::plan;
pub(crate) use tree::{
    CallInput, CallNode, CallPlan, MeasurementScan, Output, Plan, PlannedSource, RowOrder, SubquerySource,
};
