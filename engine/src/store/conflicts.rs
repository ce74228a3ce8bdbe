//! Picks one value where the replicas in a [union](super::union) have several for a point. The first of these
//! rules that applies decides, so that every replica picks the same:
//!
//! 1. The higher version wins, if it is at or above the watermarks. Older versions may have been dropped.
//! 2. The value of a stale replica loses.
//! 3. The value with the higher [`Certainty`] wins. That of a replica that lacks an import is capped at
//!    [`Certainty::Likely`], and loses a tie, because the import may have replaced it.
//! 4. The value with the higher type and bits wins.

use super::digest::value_bits;
use crate::compact::content::Chunk;
use crate::compact::gap::Certainty;
use crate::data::versions::is_version_column;
use crate::data::{Column, Field, Rows};

/// How complete a replica is, compared with the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Completeness {
    /// It may lack writes and deletes whose versions are gone.
    Stale,
    /// It has all settled writes and deletes, but lacks an import of a replica that could replace it.
    LacksImport,
    Complete,
}

/// What rules 2 to 4 compare. A stale replica's values have no certainty.
type Rank = (Option<Certainty>, Completeness, (u8, u64));

/// The outcome of one replica's conflicts with the others.
pub(super) struct Outcome {
    /// The values that beat all others by rules 2 to 4, without versions.
    pub winners: Rows,
    /// Whether a value that may have been the right one lost to a different one.
    pub has_doubtful_loser: bool,
}

/// Compares the chunk of the replica `own` with the other `chunks`. `replicas` has an entry for each.
pub(super) fn resolve(chunks: &[Chunk], replicas: &[Completeness], own: usize) -> Outcome {
    let rows = &chunks[own].rows;
    let winners = Rows { times: rows.times.clone(), ..Rows::default() };
    let mut outcome = Outcome { winners, has_doubtful_loser: false };
    for (field, column) in columns(rows).filter(|(field, _)| !is_version_column(&field.name)) {
        let rank = |replica: usize, column: &Column, time: i64| -> Option<Rank> {
            let chunk = &chunks[replica];
            let row = chunk.rows.times.binary_search(&time).ok().filter(|row| column.is_present(*row))?;
            let certainty = chunk.provenance.certainty(&field.name, time);
            let certainty = match replicas[replica] {
                Completeness::Stale => None,
                Completeness::LacksImport => Some(certainty.min(Certainty::Likely)),
                Completeness::Complete => Some(certainty),
            };
            Some((certainty, replicas[replica], (column.field_type() as u8, value_bits(column, row))))
        };
        let others = chunks.iter().enumerate().filter(|(replica, _)| *replica != own);
        let rivals = others.flat_map(|(replica, chunk)| {
            let namesakes = columns(&chunk.rows).filter(|(other, _)| other.name == field.name);
            namesakes.map(move |(_, rival)| (replica, rival))
        });
        let rivals: Vec<(usize, &Column)> = rivals.collect();
        let mut winning = Column::empty(field.field_type);
        for (row, &time) in rows.times.iter().enumerate() {
            let best = rivals.iter().filter_map(|(replica, rival)| rank(*replica, rival, time)).max();
            let ranks = rank(own, column, time).zip(best);
            outcome.has_doubtful_loser |= ranks.is_some_and(|(own, best)| is_doubtful_loser(own, best));
            winning.push(ranks.filter(|(own, best)| own >= best).and_then(|_| column.get(row)).as_ref());
        }
        outcome.winners.fields.push(field.clone());
        outcome.winners.columns.push(winning);
    }
    outcome.winners.drop_absent();
    outcome
}

fn columns(rows: &Rows) -> impl Iterator<Item = (&Field, &Column)> {
    rows.fields.iter().zip(&rows.columns)
}

fn is_doubtful_loser(own: Rank, best: Rank) -> bool {
    own < best && own.2 != best.2 && best.0 < Some(Certainty::Certain)
}
