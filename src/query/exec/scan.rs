//! Translates the planned scan of a measurement into requests to the cores, and starts them.

use tidemark_engine::scan::request::{ScanOutput, ScanRequest};

use super::merge::MergedScan;
use super::read_ahead::StepSource;
use super::read_mode::ReadMode;
use super::selector_columns::select_parts;
use super::series_limit::{self, TagSetSelection};
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::{MeasurementScan, Plan};
use crate::source::DataSource;
use crate::window::time_range;

/// Starts to read the rows of a measurement.
pub(crate) async fn open_scan<D: DataSource>(
    scan: &MeasurementScan,
    plan: &Plan,
    storage: &StepSource<'_, D>,
    context: &QueryContext,
    mode: ReadMode,
) -> Result<MergedScan<D::Stream>> {
    let limits = context.limits();
    let tie_order = mode.tie_order(storage, scan, plan, limits.budget_bytes).await?;
    let limit = match mode {
        // One row per series is enough for `first` and `last`. 0 means unlimited.
        ReadMode::FirstLast { .. } => 1,
        _ if plan.calls.is_empty() && plan.limit > 0 => plan.limit.saturating_add(plan.offset),
        _ => 0,
    };
    let output = ScanOutput::Rows { lookahead: tie_order.is_some(), limit };
    let mut request = scan_request(scan, plan, context, plan.read_range, output);
    request.descending = mode.is_descending(plan);
    let ReadMode::Selected { column, kind } = mode else {
        return Ok(start_scan(scan, plan, storage, context, &request).await?.with_tie_order(tie_order));
    };
    series_limit::check_series_limit(storage, scan, plan, &limits).await?;
    let selector = (column, kind);
    let parts = storage.boxed(select_parts(storage, scan, plan, context, &request, selector)).await?;
    start_in_parts(scan, plan, storage, &request, parts).await
}

/// Returns the request for a scan over `range`, whose bounds are inclusive.
pub(crate) fn scan_request(
    scan: &MeasurementScan,
    plan: &Plan,
    context: &QueryContext,
    range: (i64, i64),
    output: ScanOutput,
) -> ScanRequest {
    ScanRequest {
        shards: Vec::new(),
        measurement: scan.measurement.schema.measurement.clone(),
        time: time_range(range.0, range.1),
        series: scan.series(),
        rows: scan.rows(),
        columns: scan.columns.clone(),
        dimensions: plan.dimensions.iter().map(|name| name.clone().into_bytes()).collect(),
        descending: !plan.ascending,
        derivations: Vec::new(),
        output,
        budget_bytes: context.limits().budget_bytes,
        series_max: 0,
    }
}

/// Sends a request to the cores, restricted to the tag sets that SLIMIT and SOFFSET select.
pub(crate) async fn start_scan<D: DataSource>(
    scan: &MeasurementScan,
    plan: &Plan,
    storage: &StepSource<'_, D>,
    context: &QueryContext,
    request: &ScanRequest,
) -> Result<MergedScan<D::Stream>> {
    series_limit::check_series_limit(storage, scan, plan, &context.limits()).await?;
    if plan.slimit == 0 && plan.soffset == 0 {
        return Ok(MergedScan::new(
            storage.scan(&scan.measurement.policy, request).await?,
            request.descending,
        ));
    }
    let selection = series_limit::select_tag_sets(storage, scan, plan, context).await?;
    start_in_parts(scan, plan, storage, request, Vec::from_iter(selection)).await
}

/// Sends `request` once for each part of its time range.
async fn start_in_parts<D: DataSource>(
    scan: &MeasurementScan,
    plan: &Plan,
    storage: &StepSource<'_, D>,
    request: &ScanRequest,
    parts: Vec<TagSetSelection>,
) -> Result<MergedScan<D::Stream>> {
    let mut streams = Vec::new();
    for part in parts {
        for stream in storage.scan(&scan.measurement.policy, &part.narrowed(request, plan)).await? {
            streams.push((stream, part.tag_sets.clone()));
        }
    }
    Ok(MergedScan::for_sub_ranges(streams, request.descending))
}
