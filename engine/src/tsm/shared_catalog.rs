//! Lets files with the same measurements, tag keys and fields share one catalog.

use std::rc::Rc;

use super::block_cache::BlockCache;
use super::catalog::{Catalog, CatalogExcerpt};
use super::evictable::{Charged, Slot};
use crate::checksum;

/// Stands for a catalog's contents, also while they are evicted. It ends with the last of its files.
pub(super) struct SharedCatalog {
    /// The cache file ID of the measurements that were looked up in it.
    pub id: u64,
    pub measurement_count: usize,
    pub whole: Rc<Slot<Catalog>>,
    pub excerpt: Rc<Slot<CatalogExcerpt>>,
    crc: u32,
    cache: Rc<BlockCache>,
}

impl SharedCatalog {
    /// Caches a file's catalog, unless an equal one is in memory. `previous` is the result of an earlier call
    /// for the same file.
    pub(super) fn intern(
        cache: &Rc<BlockCache>,
        catalog: Catalog,
        previous: Option<Rc<Self>>,
    ) -> (Rc<Self>, Rc<Charged<Catalog>>) {
        let crc = checksum::compute(catalog.as_bytes());
        let candidate = cache.catalogs_by_crc.borrow().get(&crc).and_then(|shared| shared.upgrade());
        if let Some(shared) = candidate
            && let Some(other) = shared.whole.get().filter(|other| other.as_bytes() == catalog.as_bytes())
        {
            return (shared, other);
        }
        let shared = previous.unwrap_or_else(|| {
            let (id, measurement_count) = (cache.allocate_file_id(), catalog.names().len());
            let (whole, excerpt) = Default::default();
            Rc::new(Self { id, measurement_count, whole, excerpt, crc, cache: cache.clone() })
        });
        cache.catalogs_by_crc.borrow_mut().insert(crc, Rc::downgrade(&shared));
        let catalog = cache.put_catalog(&shared.whole, catalog);
        (shared, catalog)
    }
}

impl Drop for SharedCatalog {
    fn drop(&mut self) {
        self.cache.evict_file(self.id);
        let mut by_crc = self.cache.catalogs_by_crc.borrow_mut();
        if by_crc.get(&self.crc).is_some_and(|shared| shared.strong_count() == 0) {
            by_crc.remove(&self.crc);
        }
    }
}
