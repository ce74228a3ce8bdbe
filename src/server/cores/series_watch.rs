//! What the routers of a node share with the census of a database that has a series limit.
//!
//! The routers report their traffic, from which core 0 decides when to count. Core 0 publishes the known
//! series of the stopped measurements. A database without a limit has no watch.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidemark_engine::data::{DatabaseId, ShardGroupId};
use tidemark_runtime::{SharedAtomics, SharedSlots};

use super::known_series::KnownSeries;

/// 1,024 registers take 8 KiB, and give a standard error of 3%.
const REGISTER_BITS: u32 = 10;

/// The most shard groups for which writes are recorded. Points with wrong timestamps can reach any number.
pub(crate) const WRITTEN_GROUPS_MAX: usize = 128;

/// The shared state of one limited database. Clones share the sketch and the traffic.
#[derive(Clone)]
pub struct SeriesWatch {
    /// The series that this node's routers have accepted.
    pub(crate) sketch: Sketch,
    /// `None` until a census has listed the series of a stop.
    pub(crate) known: Option<Arc<KnownSeries>>,
    /// A single slot. Ordinary writes have nothing to report, and do not lock it.
    traffic: SharedSlots<Traffic>,
}

/// What the routers have reported since core 0 last looked.
#[derive(Default)]
pub(crate) struct Traffic {
    pub dropped_points: u64,
    /// The points for each shard group other than the current ones.
    pub written_groups: BTreeMap<ShardGroupId, u64>,
}

impl Default for SeriesWatch {
    fn default() -> Self {
        Self { sketch: Sketch::default(), known: None, traffic: SharedSlots::new(1) }
    }
}

impl SeriesWatch {
    pub(crate) fn record_dropped(&self, points: u64) {
        self.traffic.with(0, |traffic| traffic.dropped_points += points);
    }

    pub(crate) fn record_written(&self, group: ShardGroupId, points: u64) {
        self.traffic.with(0, |Traffic { written_groups, .. }| {
            if written_groups.len() < WRITTEN_GROUPS_MAX || written_groups.contains_key(&group) {
                *written_groups.entry(group).or_default() += points;
            }
        });
    }

    pub(crate) fn take_traffic(&self) -> Traffic {
        self.traffic.with(0, std::mem::take)
    }
}

/// The watches of a node. Each core reads its own copy of the list, which only core 0 changes.
#[derive(Clone)]
pub(crate) struct SeriesWatches {
    by_core: SharedSlots<BTreeMap<DatabaseId, Arc<SeriesWatch>>>,
    cores: usize,
}

impl SeriesWatches {
    pub(super) fn new(cores: usize) -> Self {
        Self { by_core: SharedSlots::new(cores), cores }
    }

    pub(crate) fn get(&self, core: usize, database: DatabaseId) -> Option<Arc<SeriesWatch>> {
        self.by_core.with(core, |watches| watches.get(&database).cloned())
    }

    pub(crate) fn publish(&self, database: DatabaseId, watch: &SeriesWatch) {
        for core in 0..self.cores {
            self.by_core.with(core, |watches| watches.insert(database, Arc::new(watch.clone())));
        }
    }

    pub(crate) fn withdraw(&self, database: DatabaseId) {
        for core in 0..self.cores {
            self.by_core.with(core, |watches| watches.remove(&database));
        }
    }
}

/// Estimates the number of distinct hashes. Clones share the registers.
///
/// It works like HyperLogLog, but a register holds the largest hash of its bucket instead of that hash's
/// leading zeros. A repeated hash then costs one comparison, and writes nothing that other cores have cached.
#[derive(Clone)]
pub(crate) struct Sketch(SharedAtomics);

impl Default for Sketch {
    fn default() -> Self {
        Self(SharedAtomics::new(1 << REGISTER_BITS))
    }
}

impl Sketch {
    /// If two cores raise a register at once, one hash may be lost, which an estimate can afford.
    #[inline]
    pub(crate) fn add(&self, hash: u64) {
        let (register, value) = ((hash >> (64 - REGISTER_BITS)) as usize, hash << REGISTER_BITS);
        if value > self.0.get(register) {
            self.0.set(register, value);
        }
    }

    pub(crate) fn estimate(&self) -> u64 {
        // The gap above a bucket's largest hash is exponentially distributed, and cut off at 1 if the bucket
        // is empty. This is the maximum likelihood estimate of the rate.
        let (mut used, mut gaps) = (0, 0.0);
        for value in (0..self.0.len()).map(|register| self.0.get(register)) {
            used += usize::from(value > 0);
            gaps += !value as f64 / u64::MAX as f64;
        }
        ((self.0.len() * used) as f64 / gaps).round() as u64
    }

    pub(crate) fn clear(&self) {
        (0..self.0.len()).for_each(|register| self.0.set(register, 0));
    }
}

#[cfg(test)]
mod tests {
    use tidemark_model::series_key;

    use super::*;

    #[test]
    fn sketch_estimates_distinct_hashes_and_ignores_repeats() {
        for count in [0_u64, 1, 5, 300, 3_000, 200_000] {
            let sketch = Sketch::default();
            let add_all = || (0..count).for_each(|at| sketch.add(series_key::hash(&at.to_le_bytes())));
            add_all();
            let estimate = sketch.estimate();
            assert!(estimate.abs_diff(count) <= count.div_ceil(8), "{estimate} for {count}");
            add_all();
            assert_eq!(sketch.estimate(), estimate);
        }
    }
}
