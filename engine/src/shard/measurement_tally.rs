//! The distinct measurements in the files of a database, for statistics. It is kept up to date from the files
//! that come and go, so that collecting statistics does not read the schemas of all history again.

use std::cell::RefCell;
use std::rc::Rc;

use hashbrown::{HashMap, HashSet};
use tidemark_memory::Reservation;
use tidemark_model::series_key;

use crate::compact::file::ShardFile;
use crate::disk::Disk;
use crate::error::Result;
use crate::task::{LocalMutex, YieldBudget};

/// The most files that one update reads. Each takes about 0.2 ms of CPU time.
const READ_FILES_MAX: usize = 256;

/// Approximate cost in nanoseconds of recording one name or file.
const ITEM_NS: u64 = 100;

pub(crate) struct MeasurementTally {
    /// By the hash of the name.
    names: RefCell<HashMap<u64, Sighting>>,
    /// The unique IDs of the files whose names have been added.
    counted: RefCell<HashSet<u64>>,
    charge: RefCell<Reservation>,
    update_lock: LocalMutex,
}

struct Sighting {
    /// A file that has the measurement, preferably the last one to expire.
    file: u64,
    /// No counted file that ends later has the measurement.
    time_max: i64,
}

impl MeasurementTally {
    pub(crate) fn new(charge: Reservation) -> Self {
        let (names, counted, update_lock) = Default::default();
        Self { names, counted, charge: RefCell::new(charge), update_lock }
    }

    /// Returns the hashes of the names in `files`. If many files are new, the result is complete only after
    /// several calls, which start with the first files. Cancellation is safe.
    pub(crate) async fn update<D: Disk>(&self, files: &[Rc<ShardFile<D>>]) -> Result<Vec<u64>> {
        let _guard = self.update_lock.lock().await;
        let (yield_budget, mut live) = (YieldBudget::new(), HashMap::with_capacity(files.len()));
        for file in files {
            live.insert(file.unique_id(), file.entry.time_max);
            yield_budget.consume(ITEM_NS).await;
        }
        self.counted.borrow_mut().retain(|file| live.contains_key(file));
        let mut reads_left = READ_FILES_MAX;
        loop {
            for file in files {
                if reads_left > 0 && !self.counted.borrow().contains(&file.unique_id()) {
                    reads_left -= 1;
                    self.add(file, &live, &yield_budget).await?;
                }
            }
            // A name whose file is gone, and that no new file has, can only be in files that are not newer.
            // Expiry leaves no such files.
            let mut names = self.names.borrow_mut();
            let lost = names.extract_if(|_, sighting| !live.contains_key(&sighting.file));
            let Some(time_max) = lost.map(|(_, sighting)| sighting.time_max).max() else {
                return Ok(names.keys().copied().collect());
            };
            self.counted.borrow_mut().retain(|file| live[file] > time_max);
        }
    }

    async fn add<D: Disk>(
        &self,
        file: &ShardFile<D>,
        live: &HashMap<u64, i64>,
        yield_budget: &YieldBudget,
    ) -> Result<()> {
        let catalog = file.reader().await?.catalog().await?;
        let (file, time_max) = (file.unique_id(), file.entry.time_max);
        for name in catalog.names() {
            yield_budget.consume(ITEM_NS).await;
            let mut names = self.names.borrow_mut();
            let sighting = names.entry(series_key::hash(name)).or_insert(Sighting { file, time_max });
            if time_max >= sighting.time_max || !live.contains_key(&sighting.file) {
                *sighting = Sighting { file, time_max: time_max.max(sighting.time_max) };
            }
        }
        self.counted.borrow_mut().insert(file);
        let bytes = self.names.borrow().allocation_size() + self.counted.borrow().allocation_size();
        self.charge.borrow_mut().set(bytes as u64);
        Ok(())
    }
}
