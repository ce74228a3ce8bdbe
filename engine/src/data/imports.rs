//! The restores and imports that a replica has received. Their rows have no versions, so coverage cannot
//! vouch for them.

use std::collections::BTreeMap;

use super::binary::{BinaryCodec, Malformed};

/// The imports of a replica. The sender gives all owners the same ID, and tells them when they all have it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Imports {
    /// Each ID, with whether the import is known to be *complete*: to have reached every owner.
    entries: BTreeMap<u64, bool>,
}

/// Stands for the data that was written without coverage.
const UNTRACKED_ID: u64 = 0;

impl Imports {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> {
        self.entries.keys().copied()
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.entries.contains_key(&id)
    }

    /// Returns whether this has every import of `other`, complete or not.
    pub fn contains_all(&self, other: &Self) -> bool {
        other.entries.keys().all(|id| self.entries.contains_key(id))
    }

    pub fn has_same_ids(&self, other: &Self) -> bool {
        self.entries.keys().eq(other.entries.keys())
    }

    /// Returns whether this lacks a complete import of `other`. A serving replica has then lost it.
    pub fn lacks_complete(&self, other: &Self) -> bool {
        other.entries.iter().any(|(id, is_complete)| *is_complete && !self.entries.contains_key(id))
    }

    /// Returns whether a replica with these imports may replace one with `other`. That can lose an import
    /// only if it is not complete, and the other replica was rolled back.
    pub fn can_replace(&self, other: &Self) -> bool {
        self.contains_all(other) || other.lacks_complete(self) && !self.lacks_complete(other)
    }

    /// Records an import. A repeated one gets the next free ID, because it may have added other rows.
    pub fn add(&mut self, mut id: u64) {
        while id == UNTRACKED_ID || self.entries.contains_key(&id) {
            id = id.wrapping_add(1);
        }
        self.entries.insert(id, false);
    }

    /// Marks an import as complete. Returns false if there is none with this ID.
    pub fn complete(&mut self, id: u64) -> bool {
        self.entries.get_mut(&id).map(|is_complete| *is_complete = true).is_some()
    }

    pub(crate) fn add_untracked(&mut self) {
        self.entries.insert(UNTRACKED_ID, false);
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        other
            .entries
            .iter()
            .for_each(|(id, is_complete)| *self.entries.entry(*id).or_default() |= is_complete);
    }

    /// Adopts the IDs of `other`, without forgetting which of them are complete.
    pub(crate) fn replace_with(&mut self, other: &Self) {
        self.entries.retain(|id, _| other.entries.contains_key(id));
        self.add_all(other);
    }
}

impl BinaryCodec for Imports {
    fn put(&self, out: &mut Vec<u8>) {
        Vec::from_iter(self.entries.clone()).put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let mut imports = Self::default();
        imports.entries.extend(Vec::<(u64, bool)>::take(bytes)?);
        Ok(imports)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn imports(complete: &[u64], unfinished: &[u64]) -> Imports {
        let mut imports = Imports::default();
        complete.iter().chain(unfinished).for_each(|id| imports.add(*id));
        assert!(complete.iter().all(|id| imports.complete(*id)));
        imports
    }

    #[test]
    fn repeated_import_gets_a_new_id() {
        assert_eq!(imports(&[], &[5, 5, u64::MAX, u64::MAX, 0]), imports(&[], &[1, 2, 5, 6, u64::MAX]));
    }

    #[test]
    fn only_a_replica_that_lacks_a_complete_import_gives_up_an_unfinished_one() {
        assert!(imports(&[], &[1, 2]).can_replace(&imports(&[1], &[])));
        assert!(imports(&[1], &[]).can_replace(&imports(&[], &[2])));
        assert!(!imports(&[1], &[]).can_replace(&imports(&[], &[1, 2])));
        assert!(!imports(&[], &[1]).can_replace(&imports(&[], &[2])));
        assert!(!imports(&[1], &[]).can_replace(&imports(&[2], &[])));
    }
}
