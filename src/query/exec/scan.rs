//! Translates the planned scan of a measurement into requests to the cores, and starts them.

use tidemark_engine::scan::request::{PartialCall, ScanOutput, ScanRequest};

use super::merge::MergedScan;
use super::read_mode::ReadMode;
use super::selector_columns;
use super::series_limit;
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::rewrite::time_range;
use crate::plan::{MeasurementScan, Plan};
use crate::source::DataSource;

/// Starts the scan of a measurement over `read_range`, whose bounds are inclusive.
pub(crate) async fn open_scan<D: DataSource>(
    scan: &MeasurementScan,
    plan: &Plan,
    storage: &D,
    context: &QueryContext,
    read_range: (i64, i64),
    mode: ReadMode,
) -> Result<MergedScan<D::Stream>> {
    let limits = context.limits();
    let tie_order = mode.tie_order(storage, scan, plan, limits.budget_bytes).await?;
    let descending = mode.is_descending(plan);
    let output = match plan.partials.as_ref().filter(|_| mode == ReadMode::AllInputs) {
        Some(calls) => ScanOutput::Partials {
            window: plan.windows.fixed_window(),
            // Translate input indexes to scan column positions.
            calls: calls
                .calls
                .iter()
                .map(|call| PartialCall {
                    column: scan.positions[call.column].unwrap_or(call.column),
                    kind: call.kind,
                })
                .collect(),
        },
        None => ScanOutput::Rows {
            lookahead: tie_order.is_some(),
            limit: match mode {
                // One row per series is enough for `first` and `last`. 0 means unlimited.
                ReadMode::FirstLast { .. } => 1,
                _ if plan.calls.is_empty() && plan.limit > 0 => plan.limit.saturating_add(plan.offset),
                _ => 0,
            },
        },
    };
    let request = ScanRequest {
        shards: Vec::new(),
        measurement: scan.measurement.schema.measurement.clone(),
        time: time_range(read_range.0, read_range.1),
        series: scan.series.clone(),
        rows: scan.rows.clone(),
        columns: scan.columns.clone(),
        dimensions: plan.dimensions.iter().map(|name| name.clone().into_bytes()).collect(),
        descending,
        output,
        budget_bytes: limits.budget_bytes,
        series_max: limits.series_max,
    };
    series_limit::check_series_limit(storage, scan, plan, &limits).await?;
    let kinds = plan.partials.iter().flat_map(|partials| &partials.calls).map(|call| call.kind).collect();
    let with_tie_order = |merged: MergedScan<D::Stream>| match tie_order {
        Some(order) => merged.with_tie_order(order),
        None => merged,
    };
    // Each request covers part of the time range, and comes with the tag sets to keep from its result.
    let requests = if let ReadMode::Selected { column, kind } = mode {
        selector_columns::split_request(storage, scan, plan, context, &request, (column, kind)).await?
    } else if plan.slimit == 0 && plan.soffset == 0 {
        let streams = storage.scan(&scan.measurement.policy, &request).await?;
        return Ok(with_tie_order(MergedScan::new(streams, descending, kinds)));
    } else {
        let selections = series_limit::select_tag_sets(storage, scan, plan, limits.budget_bytes).await?;
        selections
            .into_iter()
            .map(|selection| (selection.narrowed(&request, plan), Some(selection.tag_sets)))
            .collect()
    };
    let mut streams = Vec::new();
    for (request, tag_sets) in requests {
        for stream in storage.scan(&scan.measurement.policy, &request).await? {
            streams.push((stream, tag_sets.clone()));
        }
    }
    let single_window_start = plan.windows.interval.is_none().then_some(plan.read_range.0);
    Ok(with_tie_order(MergedScan::for_sub_ranges(streams, descending, kinds, single_window_start)))
}
