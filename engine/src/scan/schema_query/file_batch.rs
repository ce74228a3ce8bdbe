//! Divides the files of a schema query into *batches* whose metadata fits in memory. The query goes through
//! all its measurements in one batch before it opens the next, so it reads nothing twice.

use std::rc::Rc;

use crate::compact::file::ShardFile;
use crate::disk::Disk;
use crate::error::Result;
use crate::scan::budget::Budget;
use crate::scan::source::{FEW_FILES, FileSource, PAGE_BYTES, ShardFiles, ShardSources};
use crate::task::YieldBudget;
use crate::tsm::{Catalog, Charged, InputDigest};

/// A batch may use `1 / BUDGET_DIVISOR` of the free budget.
const BUDGET_DIVISOR: u64 = 8;

/// Approximate cost in nanoseconds of adding a file to a batch.
const ADD_NS: u64 = 500;

/// The limits of a *small* file, whose series can be listed in about the time of a few disk reads.
const SMALL_FILE_SERIES: u64 = 2_048;
const SMALL_FILE_BYTES: u64 = 8 << 20;

/// A file that a query covers.
pub(super) struct QueryFile<'a, D: Disk, S> {
    pub shard: &'a S,
    pub at: usize,
    /// `None` if the file belongs to no store. It has no checkpoints then.
    pub stored: Option<&'a ShardFile<D>>,
    /// Identifies the file and its tombstones.
    pub digest: InputDigest,
    pub has_tombstones: bool,
}

impl<D: Disk, S: ShardFiles<D>> QueryFile<'_, D, S> {
    pub(super) async fn open(&self) -> Result<FileSource<D>> {
        self.shard.open_file(self.at).await
    }

    pub(super) fn is_small(&self) -> bool {
        let series =
            self.stored.filter(|it| it.entry.bytes <= SMALL_FILE_BYTES).and_then(ShardFile::series_count);
        series.is_some_and(|series| series <= SMALL_FILE_SERIES)
    }
}

/// How much of each file's catalog a query needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CatalogUse {
    /// Only a few measurements.
    Lookups,
    Whole,
}

pub(super) struct FileBatch<'a, D: Disk> {
    /// Schema queries merge no rows, so the files can be treated as those of one shard.
    pub sources: ShardSources<D>,
    /// The distinct catalogs of the files. Empty for [`CatalogUse::Lookups`].
    pub catalogs: Vec<Rc<Charged<Catalog>>>,
    budget: &'a Budget,
    reserved_bytes: u64,
}

impl<'a, D: Disk> FileBatch<'a, D> {
    /// Opens the first of `files`, and as many of the following ones as fit.
    pub(super) async fn open(
        files: &[QueryFile<'_, D, impl ShardFiles<D>>],
        catalog_use: CatalogUse,
        budget: &'a Budget,
        yield_budget: &YieldBudget,
    ) -> Result<Self> {
        let sources = ShardSources::from_files(Vec::new());
        let mut batch = Self { sources, catalogs: Vec::new(), budget, reserved_bytes: 0 };
        let (bytes_max, mut bytes, mut cached_bytes) = ((budget.free() / BUDGET_DIVISOR) as usize, 0, 0);
        for file in files {
            yield_budget.consume(ADD_NS).await;
            let file = file.open().await?;
            let mut metadata_bytes = file.reader.index_bytes();
            if catalog_use == CatalogUse::Whole {
                let catalog = file.reader.catalog().await?;
                if !batch.catalogs.iter().any(|other| Rc::ptr_eq(other, &catalog)) {
                    metadata_bytes += catalog.memory_bytes();
                    batch.catalogs.push(catalog);
                }
            }
            let page_bytes = PAGE_BYTES.min(file.reader.page_bytes());
            bytes += metadata_bytes + page_bytes;
            // The block cache is charged for the metadata. The query pays too if the cache has no room.
            let mut reserved = if batch.sources.files.len() < FEW_FILES { 0 } else { page_bytes };
            if file.reader.is_cache_overcommitted() {
                reserved += metadata_bytes.min(BUDGET_DIVISOR as usize / 2 * bytes_max);
            }
            budget.reserve(reserved as u64)?;
            batch.reserved_bytes += reserved as u64;
            // An index page and a tag page of each file must stay cached from one measurement to the next.
            cached_bytes += 2 * page_bytes;
            let is_full = bytes > bytes_max || cached_bytes >= file.reader.cached_bytes_min();
            batch.sources.files.push(file);
            if is_full {
                break;
            }
        }
        Ok(batch)
    }
}

impl<D: Disk> Drop for FileBatch<'_, D> {
    fn drop(&mut self) {
        self.budget.release(self.reserved_bytes);
    }
}
