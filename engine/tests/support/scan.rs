//! Reads a store the way a query does.

use tidemark_engine::Result;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::scan::Scan;
use tidemark_engine::scan::request::{ScanChunk, ScanColumn, ScanOutput, ScanRequest};
use tidemark_engine::store::Store;
use tidemark_model::TimeRange;

use super::{Model, field_name, field_type, field_with_type, shards};

/// Returns the first `limit` rows of each series of a measurement, or all rows if `limit` is 0. Reads five
/// fields, each as all five types.
pub async fn scan(store: &Store<SimDisk>, measurement: u8, descending: bool, limit: u64) -> Result<Model> {
    // A scan also returns an integer value in the float column of the same field. The float column comes
    // first, so the integer replaces it in the model.
    let kinds: Vec<u8> =
        (0..5).flat_map(|field| (0..5).map(move |type_of| field_with_type(field, type_of))).collect();
    let column =
        |kind: &u8| ScanColumn::Field { name: field_name(*kind), as_type: field_type(*kind), cast: false };
    let request = ScanRequest {
        shards: shards(),
        measurement: format!("m{measurement}").into_bytes(),
        time: TimeRange::ALL,
        series: None,
        rows: None,
        columns: kinds.iter().map(column).collect(),
        dimensions: vec![b"t".to_vec()],
        descending,
        output: ScanOutput::Rows { limit, lookahead: false },
        budget_bytes: 1 << 20,
        series_max: 0,
        derivations: Vec::new(),
    };
    let mut scan = Scan::start(store.read_views(&shards()).await?, request, None).await?;
    let mut model = Model::new();
    while let Some(chunk) = scan.next().await? {
        let ScanChunk::Rows { times, columns, series, series_keys, .. } = chunk else { continue };
        for (row, time) in times.iter().enumerate() {
            let series = model.entry(series_keys.get(series[row] as usize).to_vec()).or_default();
            let values = kinds
                .iter()
                .zip(&columns)
                .filter_map(|(kind, column)| column.get(row).map(|value| (field_name(*kind), value)));
            series.entry(*time).or_default().extend(values);
        }
    }
    Ok(model)
}
