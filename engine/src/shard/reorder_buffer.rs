//! The last batches of a shard, held back for a while: of cores that read requests side by side one ends before another that
//! began earlier, and the rows which that one brings belong before.
//!
//! Rows that enter a cache in order of time cost less there, when they are read and when files are merged: with two cores of
//! which each reads half of the requests, one part in six came late, and all of it cost a twentieth of the CPU. Nobody sees
//! that batches are held, since whoever looks at the cache has them put there first. So only those are held that bring nothing
//! but rows, and all of them: no new series or shape, none without room.

use std::cell::RefCell;
use std::rc::Rc;

use super::CacheView;
use crate::cache::{Cache, Inserted, Places};
use crate::model::Batch;

/// Batches held; a late one may have been overtaken by so many.
const HELD_MAX: usize = 4;

/// Bytes of a batch that is held. Whoever looks waits until all are put into the cache: no longer than for one large request.
const HELD_BYTES_MAX: usize = 1 << 20;

/// After somebody looked, so many batches are not held: where there are questions all the time, none is to wait for this.
const PAUSE: u32 = 64;

/// A batch, and where its rows belong.
pub(super) struct Placed {
    pub batch: Batch,
    pub places: Places,
}

/// Batches in the order in which they belong into the cache.
#[derive(Default)]
pub(super) struct ReorderBuffer {
    batches: Vec<Placed>,
    /// So many more are not held.
    pause: u32,
}

impl ReorderBuffer {
    /// Bytes of the batches.
    pub fn bytes(&self) -> u64 {
        self.batches.iter().map(|held| held.batch.as_bytes().len() as u64).sum()
    }

    /// The greatest timestamp; without batches the least there is.
    pub fn time_max(&self) -> i64 {
        self.batches.iter().map(|held| held.batch.times().1).max().unwrap_or(i64::MIN)
    }

    /// Whether a batch may be put into the caches later than it is acknowledged.
    pub fn takes(&mut self, placed: &Placed, caches: &CacheView) -> bool {
        if self.pause > 0 {
            self.pause -= 1;
            return false;
        }
        let batches = || self.batches.iter().chain([placed]).map(|placed| &placed.batch);
        let has_room = |cache: &Rc<RefCell<Cache>>| cache.borrow().has_room_for(batches());
        let (first, last) = placed.batch.times();
        // Rows of one moment are of as many series: hardly any of them comes before another one of its own.
        first < last
            && placed.batch.as_bytes().len() <= HELD_BYTES_MAX
            && has_room(&caches.hot)
            && caches.sealed.as_ref().is_none_or(has_room)
            && caches.hot.borrow().knows(&placed.places)
    }

    /// Adds one that may be held; the first one, when there are enough.
    pub fn add(&mut self, placed: Placed) -> Option<Placed> {
        let later = self.batches.iter().rev().take_while(|held| placed.belongs_before(held)).count();
        self.batches.insert(self.batches.len() - later, placed);
        (self.batches.len() > HELD_MAX).then(|| self.batches.remove(0))
    }

    /// Gives all of them away.
    pub fn take(&mut self) -> Vec<Placed> {
        std::mem::take(&mut self.batches)
    }

    /// Somebody looks.
    pub fn note_look(&mut self) {
        if !self.batches.is_empty() {
            self.pause = PAUSE;
        }
    }
}

impl Placed {
    /// What putting it into a cache does that takes all of it.
    pub fn inserted(&self) -> Inserted {
        self.places.inserted(&self.batch)
    }

    /// Whether it may be put there before a batch that came earlier: all its rows are older, or as old as that one's first and
    /// of other series. Of two rows of one series and time the one that came last must win.
    fn belongs_before(&self, held: &Self) -> bool {
        let ((_, last), (first, _)) = (self.batch.times(), held.batch.times());
        last < first || last == first && !self.shares_series_with(held, first)
    }

    fn shares_series_with(&self, other: &Self, time: i64) -> bool {
        // Positions are dense: a bit for each costs a tenth of a set of them.
        let mut theirs: Vec<u64> = Vec::new();
        for series in other.series_at(time) {
            let word = series / 64;
            theirs.resize(theirs.len().max(word + 1), 0);
            theirs[word] |= 1 << (series % 64);
        }
        let is_theirs =
            |series: usize| theirs.get(series / 64).is_some_and(|word| word >> (series % 64) & 1 == 1);
        self.series_at(time).any(is_theirs)
    }

    fn series_at(&self, time: i64) -> impl Iterator<Item = usize> {
        let rows = self.batch.rows().filter(move |row| row.timestamp == time);
        rows.map(|row| self.places.of_series(row.series) as usize)
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use proptest::prelude::*;

    use super::super::Shard;
    use crate::cache::Part;
    use crate::disk::sim::SimDisk;
    use crate::model::batch::put_value;
    use crate::model::{Batch, BatchBuilder, FieldType, SeriesKey, ShardGroupId, ShardId, Value};
    use crate::scan::request::ShardRef;

    fn shard() -> Shard<SimDisk> {
        Shard::new(ShardRef { shard: ShardId(1), group: ShardGroupId(1) })
    }

    /// Rows of (series, time, value).
    fn batch(rows: impl IntoIterator<Item = (u8, i64, i64)>) -> Batch {
        let mut builder = BatchBuilder::new();
        let mut series = [None; 4];
        let shape = builder.add_shape(b"m", [(FieldType::Integer, &b"f"[..])].into_iter());
        for (tag, time, value) in rows {
            let series = *series[usize::from(tag)].get_or_insert_with(|| {
                let key = SeriesKey::build(b"m", &[(b"t", &[b'a' + tag])]);
                builder.add_series(key.hash(), &key.0)
            });
            let mut values = Vec::new();
            put_value(&mut values, &Value::Integer(value));
            builder.add_row(series, shape, time, &values);
        }
        builder.finish(1, 1)
    }

    #[test]
    fn a_batch_that_ended_after_a_later_one_enters_the_cache_before_it() {
        const ROWS: i64 = 1_000;
        let shard = shard();
        let write = |nth: i64| {
            let rows = (nth * ROWS..(nth + 1) * ROWS).map(|time| (0, time, time));
            shard.insert_in_order(batch(rows), 0, 1).0.rows as i64
        };
        // That it happens is not known before.
        assert_eq!(write(1) + write(0), 2 * ROWS);
        shard.seal(None);
        assert_eq!([2, 3, 5, 4, 9, 8, 7, 6].map(write), [ROWS; 8]);
        let cache = shard.cache();
        assert!(!cache.hot.borrow().is_long_to_order(0));
        assert_eq!(cache.row_count(0) as i64, 10 * ROWS);
    }

    #[test]
    fn what_is_held_back_is_counted_as_memory_and_seen_by_whoever_looks() {
        let shard = shard();
        for time in [20, 10, 30, 50] {
            shard.insert_in_order(batch([(0, time, 1), (0, time + 1, 2)]), 0, 1);
        }
        let before = shard.cache.borrow().size();
        assert_eq!((before.rows, shard.cache_size().rows), (2, 2));
        assert!(shard.cache_size().row_bytes > before.row_bytes);
        assert_eq!(shard.cache().row_count(0), 8);
        assert_eq!(shard.cache_size(), shard.cache.borrow().size());
    }

    #[test]
    fn batches_of_one_moment_are_neither_late_nor_held_back() {
        let shard = shard();
        let write = |rows: &[(u8, i64, i64)]| {
            shard.insert_in_order(batch(rows.iter().copied()), 0, 1);
            shard.cache.borrow().size().rows
        };
        assert_eq!((write(&[(0, 5, 1)]), write(&[(1, 5, 1)]), shard.late.get()), (1, 2, 0));
        // One that is late: the next ones of several times are held back.
        assert_eq!((write(&[(0, 4, 1)]), write(&[(0, 6, 1)]), write(&[(0, 7, 1), (0, 8, 1)])), (3, 4, 4));
    }

    #[derive(Debug, Clone)]
    enum Step {
        /// Rows of about so old a batch.
        Write(Vec<(u8, i64, i64)>),
        Look,
        Seal,
    }

    fn step() -> impl Strategy<Value = Step> {
        let row = (0..4u8, 0..4i64, any::<i64>());
        let rows = (0..40i64, prop::collection::vec(row, 1..9));
        prop_oneof![
            9 => rows.prop_map(|(about, rows)| {
                Step::Write(rows.into_iter().map(|(series, time, value)| (series, 3 * about + time, value)).collect())
            }),
            1 => Just(Step::Look),
            1 => Just(Step::Seal),
        ]
    }

    proptest! {
        #[test]
        fn rows_are_read_as_if_each_batch_had_entered_when_it_came(steps in prop::collection::vec(step(), 0..40)) {
            let (plain, ordered) = (shard(), shard());
            for step in steps {
                match step {
                    Step::Write(rows) => {
                        let rows = batch(rows);
                        let expected = plain.insert(&rows, 0, 1);
                        prop_assert_eq!(ordered.insert_in_order(rows, 0, 1), expected);
                    }
                    Step::Look => drop(ordered.cache()),
                    Step::Seal => [&plain, &ordered].into_iter().for_each(|shard| shard.seal(None)),
                }
            }
            let (plain, ordered) = (plain.cache(), ordered.cache());
            for position in 0..4 {
                let read = |cache: &super::super::CacheView| cache.read_at_once(position, Part::ALL);
                prop_assert!(read(&ordered) == read(&plain), "series {position}");
            }
        }
    }
}
