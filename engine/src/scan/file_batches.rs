//! Divides the files and caches of a schema query into *batches* whose metadata fits in memory. The query
//! goes through all its measurements in one batch before it opens the next, so it reads nothing twice.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::budget::Budget;
use super::source::{FEW_FILES, PAGE_BYTES, ShardFiles, ShardSources};
use crate::disk::Disk;
use crate::error::Result;
use crate::model::TimeRange;
use crate::task::YieldBudget;
use crate::tsm::{Catalog, Charged};

/// A batch may use `1 / BUDGET_DIVISOR` of the free budget.
const BUDGET_DIVISOR: u64 = 8;

/// Approximate cost in nanoseconds of adding a shard or a file to a batch.
const ADD_NS: u64 = 500;

/// How much of each file's catalog a query needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CatalogUse {
    /// Only a few measurements.
    Lookups,
    Whole,
    /// The whole catalog and nothing else, so files that repeat a catalog are skipped unless they have
    /// tombstones.
    Only,
}

pub(super) struct FileBatch<'a, D: Disk> {
    pub shards: Vec<ShardSources<D>>,
    /// The distinct catalogs of the files. Empty for [`CatalogUse::Lookups`].
    pub catalogs: Vec<Rc<Charged<Catalog>>>,
    budget: &'a Budget,
    reserved_bytes: u64,
}

impl<D: Disk> Drop for FileBatch<'_, D> {
    fn drop(&mut self) {
        self.budget.release(self.reserved_bytes);
    }
}

pub(super) struct FileBatches<'a, S> {
    /// The remaining shards. Files of the first one before `next_file` have been returned.
    shards: &'a [S],
    next_file: usize,
    time: TimeRange,
    catalog_use: CatalogUse,
    seen_catalogs: BTreeSet<Option<u64>>,
    budget: &'a Budget,
    yield_budget: YieldBudget,
}

impl<'a, S> FileBatches<'a, S> {
    pub(super) fn new(shards: &'a [S], time: TimeRange, catalog_use: CatalogUse, budget: &'a Budget) -> Self {
        let (next_file, seen_catalogs, yield_budget) = Default::default();
        Self { shards, next_file, time, catalog_use, seen_catalogs, budget, yield_budget }
    }

    pub(super) async fn next<D: Disk>(&mut self) -> Result<Option<FileBatch<'a, D>>>
    where
        S: ShardFiles<D>,
    {
        let (budget, bytes_max) = (self.budget, (self.budget.free() / BUDGET_DIVISOR) as usize);
        let mut batch = FileBatch { shards: Vec::new(), catalogs: Vec::new(), budget, reserved_bytes: 0 };
        let (mut files, mut bytes, mut cached_bytes) = (Vec::new(), 0, 0);
        while bytes <= bytes_max
            && let Some((shard, rest)) = self.shards.split_first()
        {
            self.yield_budget.consume(ADD_NS).await;
            let Some(at) = shard.files_in(self.time).find(|at| *at >= self.next_file) else {
                if let Some(cache) = shard.cache_in(self.time) {
                    batch.shards.push(ShardSources { files: Vec::new(), cache: cache.clone() });
                }
                (self.shards, self.next_file) = (rest, 0);
                continue;
            };
            self.next_file = at + 1;
            let file = shard.open_file(at).await?;
            let mut metadata_bytes = file.reader.index_bytes();
            if self.catalog_use != CatalogUse::Lookups {
                let catalog = file.reader.catalog().await?;
                if self.catalog_use == CatalogUse::Only
                    && file.tombstones.is_none()
                    && !self.seen_catalogs.insert(file.reader.catalog_id())
                {
                    continue;
                }
                if !batch.catalogs.iter().any(|other| Rc::ptr_eq(other, &catalog)) {
                    metadata_bytes += catalog.memory_bytes();
                    batch.catalogs.push(catalog);
                }
            }
            let page_bytes = PAGE_BYTES.min(file.reader.page_bytes());
            bytes += metadata_bytes + page_bytes;
            // The block cache is charged for the metadata. The query pays too if the cache has no room.
            let mut reserved = if files.len() < FEW_FILES { 0 } else { page_bytes };
            if file.reader.is_cache_overcommitted() {
                reserved += metadata_bytes.min(BUDGET_DIVISOR as usize / 2 * bytes_max);
            }
            budget.reserve(reserved as u64)?;
            batch.reserved_bytes += reserved as u64;
            // An index page and a tag page of each file must stay cached from one measurement to the next.
            cached_bytes += 2 * page_bytes;
            let fills_cache = cached_bytes >= file.reader.cached_bytes_min();
            files.push(file);
            if fills_cache {
                break;
            }
        }
        // Schema queries merge no rows, so the order of the sources does not matter.
        if !files.is_empty() {
            batch.shards.push(ShardSources::from_files(files));
        }
        Ok((!batch.shards.is_empty()).then_some(batch))
    }
}
