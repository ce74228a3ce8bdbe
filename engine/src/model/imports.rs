//! The restores and imports that a replica has received. Their rows have no versions, so coverage cannot
//! vouch for them.

use super::binary::{BinaryCodec, Malformed};

/// The IDs of a replica's imports. The sender gives all owners the same ID, and a later import a higher one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Imports {
    /// Ascending.
    ids: Vec<u64>,
}

/// Stands for the data that was written without coverage.
const UNTRACKED_ID: u64 = 0;

impl Imports {
    pub fn len(&self) -> usize {
        self.ids.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub fn contains_all(&self, other: &Self) -> bool {
        other.ids.iter().all(|id| self.contains(*id))
    }

    /// Records an import. A repeated one gets the next free ID, because it may have added other rows.
    pub fn add(&mut self, mut id: u64) {
        while id == UNTRACKED_ID || self.contains(id) {
            id = id.wrapping_add(1);
        }
        self.insert(id);
    }

    pub(crate) fn add_untracked(&mut self) {
        self.insert(UNTRACKED_ID);
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        other.ids.iter().for_each(|id| self.insert(*id));
    }

    /// Returns whether `other` lacks the oldest import that only one of the two has. This is a total order.
    ///
    /// A replica loses the older import in a rollback, so the newer one is the one that is still unfinished.
    pub(crate) fn outranks(&self, other: &Self) -> bool {
        match self.ids.iter().zip(&other.ids).find(|(own, other)| own != other) {
            Some((own, other)) => own < other,
            None => self.len() > other.len(),
        }
    }

    fn contains(&self, id: u64) -> bool {
        self.ids.binary_search(&id).is_ok()
    }

    fn insert(&mut self, id: u64) {
        if let Err(at) = self.ids.binary_search(&id) {
            self.ids.insert(at, id);
        }
    }
}

impl BinaryCodec for Imports {
    fn put(&self, out: &mut Vec<u8>) {
        self.ids.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let ids: Vec<u64> = BinaryCodec::take(bytes)?;
        ids.is_sorted_by(|a, b| a < b).then_some(Self { ids }).ok_or(Malformed("import IDs are out of order"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::binary::{decode_exact, encode};

    fn imports(ids: &[u64]) -> Imports {
        let mut imports = Imports::default();
        ids.iter().for_each(|id| imports.add(*id));
        imports
    }

    #[test]
    fn repeated_import_gets_a_new_id() {
        assert_eq!(imports(&[5, 5, u64::MAX, u64::MAX, 0]).ids, [1, 2, 5, 6, u64::MAX]);
    }

    #[test]
    fn oldest_import_that_one_side_lacks_decides_the_rank() {
        let ranked = [&[1, 2][..], &[1, 3, 4], &[1], &[2], &[]].map(imports);
        for (at, own) in ranked.iter().enumerate() {
            assert!(
                ranked.iter().enumerate().all(|(other_at, other)| own.outranks(other) == (at < other_at))
            );
        }
    }

    #[test]
    fn unordered_ids_are_malformed() {
        assert_eq!(decode_exact(&encode(&imports(&[9, 3]))), Ok(imports(&[3, 9])));
        assert!(decode_exact::<Imports>(&encode(&vec![3_u64, 3])).is_err());
    }
}
