//! Visits the series of some shard groups, for the census of a series limit.

use tidemark_engine::scan::page::{ItemKind, ItemOrder};
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_model::{TimeRange, series_key};

use super::ShowContext;
use super::listing::Listing;
use crate::error::Result;
use crate::source::{DataSource, PolicyName};

/// Where a visit continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    Series,
    Measurement,
    End,
}

/// Passes each distinct series key of the shard groups that overlap `scope` to `visit`, in byte order. It
/// holds one page of keys at a time, of an eighth of `budget_bytes`.
pub async fn visit_series(
    source: &impl DataSource,
    scope: &[(PolicyName, TimeRange)],
    budget_bytes: u64,
    mut visit: impl FnMut(&[u8]) -> Result<Next>,
) -> Result<()> {
    let yield_budget = &YieldBudget::new();
    let context = ShowContext { database: "", retention_policy: "", now: 0, budget_bytes, yield_budget };
    let query = |time| SchemaQuery {
        shards: Vec::new(),
        measurements: None,
        time,
        series: None,
        kind: SchemaQueryKind::Series,
        limit: 0,
        budget_bytes,
    };
    let queries = scope.iter().map(|(policy, time)| (policy.clone(), query(*time))).collect();
    let mut keys = Listing::new(source, &context, ItemKind::Series(ItemOrder::Bytes), queries);
    keys.read_first_page().await?;
    while let Some(key) = keys.next().await? {
        match visit(key)? {
            Next::Series => {}
            Next::Measurement => {
                let after = [series_key::measurement_escaped(key), &[b',' + 1]].concat();
                keys.skip_to(&after).await?;
            }
            Next::End => break,
        }
    }
    keys.close().await;
    Ok(())
}
