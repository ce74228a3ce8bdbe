//! The rows that an unreadable part of a file may have held.

use tidemark_model::TimeRange;

use crate::compact::manifest::FileEntry;
use crate::data::Rows;

#[derive(Clone)]
pub(crate) struct Gap {
    pub file: FileEntry,
    /// The file's position in its replica, counted from the oldest.
    pub(super) position: usize,
    /// The first and the last series key, both inclusive. There is no upper bound without a last key.
    pub(super) first_key: Vec<u8>,
    pub(super) last_key: Option<Vec<u8>>,
    pub time: TimeRange,
}

impl Gap {
    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        self.first_key.as_slice() <= key && self.last_key.as_deref().is_none_or(|last| key <= last)
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.time.overlaps(&other.time) && (self.has_key(&other.first_key) || other.has_key(&self.first_key))
    }
}

/// How sure it is that a readable value is the latest one that its replica had for the point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Certainty {
    /// A newer file has a gap there, which may have overwritten it.
    Doubtful,
    /// Only older files have gaps there. They matter only if the value arrived late.
    Likely,
    Certain,
}

/// The gaps of one series, and the files that its rows come from. Both are given with file positions.
#[derive(Default)]
pub(crate) struct Provenance {
    pub(super) gaps: Vec<(usize, TimeRange)>,
    pub(super) rows: Vec<(usize, Rows)>,
}

impl Provenance {
    /// Returns whether no gap affects these rows.
    pub(crate) fn is_certain(&self) -> bool {
        self.gaps.is_empty()
    }

    /// Returns the certainty of the value that these rows have for a point.
    pub(crate) fn certainty(&self, field: &[u8], time: i64) -> Certainty {
        let gaps = self.gaps.iter().filter(|(_, range)| range.contains(time));
        let Some(newest_gap) = gaps.map(|(position, _)| *position).max() else { return Certainty::Certain };
        match self.newest_file(field, time) >= Some(newest_gap) {
            true => Certainty::Likely,
            false => Certainty::Doubtful,
        }
    }

    /// Returns the position of the newest file that has a value for a point, if gaps affect these rows.
    pub(crate) fn newest_file(&self, field: &[u8], time: i64) -> Option<usize> {
        let has_value = |rows: &Rows| {
            let mut columns = rows.fields.iter().zip(&rows.columns);
            let row = rows.times.binary_search(&time);
            row.is_ok_and(|row| columns.any(|(other, column)| other.name == field && column.is_present(row)))
        };
        self.rows.iter().rev().find(|(_, rows)| has_value(rows)).map(|(position, _)| *position)
    }
}
