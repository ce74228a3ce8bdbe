//! Loads the parts of a file's schema section, and loads them again after they were evicted.

use std::rc::Rc;

use super::TsmReader;
use crate::checksum;
use crate::disk::Disk;
use crate::error::Result;
use crate::tsm::catalog::{Catalog, FileMeasurement};
use crate::tsm::evictable::Charged;
use crate::tsm::footer::Section;
use crate::tsm::schema::{Schema, TagPageEntry, tag_pages_bytes, take_tag_pages};
use crate::tsm::shared_catalog::SharedCatalog;

/// The directory of a file's tag pages.
pub(super) type TagDirectory = Rc<Charged<Vec<TagPageEntry>>>;

impl<D: Disk> TsmReader<D> {
    /// Returns the fully decoded schema, for work on the whole file. It stays in memory only while a caller
    /// holds it.
    pub async fn schema(&self) -> Result<Rc<Schema>> {
        if let Some(schema) = self.inner.schema.borrow().upgrade() {
            return Ok(schema);
        }
        let section = self.inner.footer.schema;
        let bytes = self.read_verified(section.offset, section.length, section.crc, "schema").await?;
        let mut schema = self.or_corrupt(section.offset, Schema::take(&bytes, section.offset))?;
        schema.charge = Some(self.inner.cache.charge_pinned(schema.memory_bytes()));
        // Another task may have loaded the schema meanwhile.
        let schema = self.inner.schema.borrow().upgrade().unwrap_or_else(|| Rc::new(schema));
        self.inner.schema.replace(Rc::downgrade(&schema));
        Ok(schema)
    }

    /// Returns a number that files have in common only if their catalogs are equal, or `None` if the catalog
    /// has never been read.
    pub(crate) fn catalog_id(&self) -> Option<u64> {
        self.inner.catalog.borrow().as_ref().map(|shared| shared.id)
    }

    /// Returns the average number of series per measurement, or `None` if the catalog has never been read.
    pub(crate) fn series_per_measurement(&self) -> Option<usize> {
        (self.meta().series as usize).checked_div(self.inner.catalog.borrow().as_ref()?.measurement_count)
    }

    pub(crate) async fn catalog(&self) -> Result<Rc<Charged<Catalog>>> {
        match self.cached_catalog() {
            Some((_, catalog)) => Ok(catalog),
            None => Ok(Box::pin(self.load_catalog()).await?.1),
        }
    }

    fn cached_catalog(&self) -> Option<(Rc<SharedCatalog>, Rc<Charged<Catalog>>)> {
        let shared = self.inner.catalog.borrow().clone()?;
        shared.whole.get().map(|catalog| (shared, catalog))
    }

    async fn load_catalog(&self) -> Result<(Rc<SharedCatalog>, Rc<Charged<Catalog>>)> {
        let (inner, section) = (&*self.inner, self.inner.footer.schema);
        let _permit = inner.cache.loads.enter(inner.cache_file_id, section.length.into()).await;
        if let Some(loaded) = self.cached_catalog() {
            return Ok(loaded);
        }
        let bytes = self.read_verified(section.offset, section.length, section.crc, "schema").await?;
        let mut rest = bytes.as_slice();
        let catalog = self.or_corrupt(section.offset, Catalog::take(&mut rest))?;
        if inner.tag_section.get().length == 0 {
            self.cache_tag_directory(rest)?;
            let offset = section.offset + (bytes.len() - rest.len()) as u64;
            inner.tag_section.set(Section {
                offset,
                length: rest.len() as u32,
                crc: checksum::compute(rest),
            });
        }
        let (shared, catalog) = SharedCatalog::intern(&inner.cache, catalog, inner.catalog.take());
        inner.catalog.replace(Some(shared.clone()));
        Ok((shared, catalog))
    }

    /// Returns the tag keys and columns of a measurement, which need not exist.
    pub(crate) async fn measurement(&self, name: &[u8]) -> Result<Rc<FileMeasurement>> {
        let cache = &self.inner.cache;
        if let Some(shared) = &*self.inner.catalog.borrow() {
            if let Some(measurement) = cache.measurement(shared.id, name) {
                return Ok(measurement);
            }
            let found = shared.whole.get().map(|catalog| catalog.measurement(name));
            if let Some(measurement) = found.or_else(|| shared.excerpt.get()?.measurement(name)) {
                return Ok(cache.put_measurement(shared.id, measurement));
            }
        }
        let (shared, catalog) = Box::pin(self.load_catalog()).await?;
        if let Some(measurement) = cache.measurement(shared.id, name) {
            return Ok(measurement);
        }
        let excerpt = catalog.excerpt(name);
        let bytes = excerpt.memory_bytes();
        cache.put_metadata(&shared.excerpt, excerpt, bytes);
        Ok(cache.put_measurement(shared.id, catalog.measurement(name)))
    }

    /// Must follow a call to [`measurement`](Self::measurement), which locates the directory.
    pub(super) async fn tag_directory(&self) -> Result<TagDirectory> {
        if let Some(directory) = self.inner.tag_directory.get() {
            return Ok(directory);
        }
        let Section { offset, length, crc } = self.inner.tag_section.get();
        let bytes = self.read_verified(offset, length, crc, "schema").await?;
        self.inner.tag_directory.get().map_or_else(|| self.cache_tag_directory(&bytes), Ok)
    }

    fn cache_tag_directory(&self, bytes: &[u8]) -> Result<TagDirectory> {
        let offset = self.inner.footer.schema.offset;
        let pages = self.or_corrupt(offset, take_tag_pages(bytes, offset))?;
        let bytes = tag_pages_bytes(&pages);
        Ok(self.inner.cache.put_metadata(&self.inner.tag_directory, pages, bytes))
    }
}
