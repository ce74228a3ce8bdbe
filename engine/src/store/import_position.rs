//! Orders an import among a shard's deletes and other imports in the same way on every owner.
//!
//! Invariant: replicas with the same coverage and the same import IDs have the same rows. Imported rows lose
//! to every write, so only the order of deletes and imports matters. The first owner orders the deletes:
//!
//! ```text
//! first owner   delete 1   IMPORT   delete 2             returns the position "after delete 1"
//! next owner    delete 1            delete 2   IMPORT    applies delete 2 to the imported files
//! ```
//!
//! The next owner still has the tombstone of delete 2, because watermarks stop while the owners' import IDs
//! differ.

use tidemark_model::series_key;

use super::repair::deletes;
use crate::binary_struct;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::tombstone::Predicate;
use crate::data::binary::encode;
use crate::data::coverage::{Coverage, Span};
use crate::data::replica_state::ReplicaState;
use crate::data::{Imports, Version};

/// Where an import is in the history of its shard. The sender passes it from one owner to the next.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImportPosition {
    /// All deletes below this timestamp come before the import.
    watermark: u64,
    /// The other deletes that come before it.
    deletes: Coverage,
    /// The imports up to and including this one.
    imports: Imports,
    /// The version of the rows, if they replace existing values. It alone orders them.
    pub version: Option<Version>,
}

binary_struct!(ImportPosition { watermark, deletes, imports, version });

impl ImportPosition {
    /// Returns the position after everything that a replica has.
    pub(super) fn current(manifest: &Manifest, state: &ReplicaState) -> Self {
        let coverage = manifest.coverage.as_ref().map_or(&state.coverage, |saved| &saved.coverage);
        let mut deletes: Coverage = deletes(manifest, coverage).filter_map(Predicate::span).collect();
        deletes.remove_below(state.watermark);
        Self { watermark: state.watermark, deletes, imports: state.imports.clone(), version: None }
    }

    /// Returns whether the import comes before the delete with this version.
    pub fn precedes(&self, delete: Version) -> bool {
        match self.version {
            Some(version) => version < delete,
            None => delete > Version::new(self.watermark, 0) && !self.deletes.contains_delete(delete),
        }
    }

    /// Moves the position past the deletes whose tombstones a replica may have dropped. Returns false if the
    /// replica lacks an earlier delete, which would remove the imported rows when it arrives.
    pub(super) fn adapt_to(&mut self, state: &ReplicaState) -> bool {
        self.watermark = self.watermark.max(state.watermark);
        state.missing(&self.deletes).is_empty()
    }

    /// Makes the deletes that come after the import mask its files.
    pub(super) fn apply_later_deletes(&self, manifest: &mut Manifest, files: &[FileEntry]) {
        let Some(saved) = &manifest.coverage else { return };
        let is_later = |span: Span| {
            span.start >= self.watermark && saved.coverage.contains(&span) && !self.deletes.contains(&span)
        };
        for (_, masked) in manifest.tombstones.iter_mut().filter(|(it, _)| it.span().is_some_and(is_later)) {
            masked.extend(files.iter().map(|file| file.id));
            masked.sort_unstable();
        }
    }

    /// Adds the import to a replica's `imports`. If another one has overtaken it on this replica, their
    /// conflicts may have other winners here. A second ID records that, so that a repair follows.
    pub(super) fn record(&mut self, id: u64, imports: &mut Imports) {
        let overtaking = Vec::from_iter(imports.ids().filter(|other| !self.imports.contains(*other)));
        imports.add(id);
        if !self.imports.contains(id) {
            self.imports.add(id);
        }
        if !overtaking.is_empty() && self.version.is_none() {
            imports.add(series_key::hash(&encode(&(id, overtaking))));
        }
    }

    /// Returns an ID for a file that arrives without one. Owners derive the same ID only if they add the same
    /// file at the same position, and merge their replicas otherwise. `listed_deletes` come from the
    /// metadata, and stand in for the tombstones that some owners have dropped.
    pub(super) fn derive_id(&self, footer: &[u8], listed_deletes: &[Version]) -> u64 {
        let applied = self.deletes.spans().iter().map(|span| Version::new(span.start, span.stream.issuer));
        let mut deletes = Vec::from_iter(applied.chain(listed_deletes.iter().copied()));
        deletes.sort_unstable();
        deletes.dedup();
        series_key::hash(&encode(&(footer.to_vec(), deletes, Vec::from_iter(self.imports.ids()))))
    }
}
