//! The oracle of the kill, power failure and simulation tests. It tracks which data may be stored after an
//! interrupted workload.
//!
//! A change is a write or delete of one whole batch. Each batch has a list of candidate states. A change adds
//! its outcome to the list before it is sent, and once it is acknowledged that outcome is the only candidate.
//! Every stored point must match a candidate. The effects of acknowledged changes must therefore be visible,
//! those of unacknowledged changes may be, and no other data may exist.

pub mod random;

use std::collections::BTreeMap;

pub use random::Random;

/// A possible state of a batch's points.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchState {
    Absent,
    /// The points exist, with values derived from this number.
    Version(u64),
}

/// The layout of a workload's batches. Each writer has its own series.
#[derive(Debug, Clone, Copy)]
pub struct Workload {
    /// Series per writer.
    pub series: u64,
    /// Lines per batch, assigned to the series round-robin.
    pub lines: u64,
    pub line_interval_ns: u64,
    pub start_ns: u64,
}

/// A write or delete of one batch.
#[derive(Debug, Clone, Copy)]
pub struct Change {
    pub writer: u64,
    pub batch_number: u64,
    /// The state of the batch after the change: `Absent` for a delete.
    pub state: BatchState,
}

/// The fields `v`, `f` and `s` of a stored point.
pub type Row = (i64, f64, String);

/// All stored points, keyed by series and time.
pub type StoredPoints = BTreeMap<(u64, u64), Row>;

/// Tracks the possible states of every batch. It must live as long as the database under test.
pub struct Oracle {
    pub workload: Workload,
    /// Candidates by writer and batch number. A batch without an entry was never sent.
    batches: BTreeMap<(u64, u64), Vec<BatchState>>,
    /// Candidates for the backup in progress. The backup may hold a batch's state from when the backup
    /// started, or the result of any change begun since.
    backup: Option<BTreeMap<(u64, u64), Vec<BatchState>>>,
}

/// Derives a point's integer field from its series, time and version, so that a misplaced value is detected.
fn integer_value(series: u64, time: u64, version: u64) -> i64 {
    let mixed = series.wrapping_mul(0x9e37_79b9_7f4a_7c15)
        ^ time.wrapping_mul(0xc2b2_ae3d_27d4_eb4f)
        ^ version.wrapping_mul(0x1656_67b1_9e37_79f9);
    (mixed as i64) >> 20
}

fn row(series: u64, time: u64, version: u64) -> Row {
    let v = integer_value(series, time, version);
    (v, v as f64 / 4.0, format!("{v:x}"))
}

impl Workload {
    /// Returns the series and time of each line of a batch.
    fn points(self, writer: u64, batch_number: u64) -> impl Iterator<Item = (u64, u64)> {
        let time = move |line| self.start_ns + (batch_number * self.lines + line) * self.line_interval_ns;
        (0..self.lines).map(move |line| (writer * self.series + line % self.series, time(line)))
    }

    /// Returns the batch as line protocol.
    pub fn lines(self, writer: u64, batch_number: u64, version: u64) -> String {
        let mut text = String::new();
        for (series, time) in self.points(writer, batch_number) {
            let (v, f, s) = row(series, time, version);
            text.push_str(&format!("m,writer={writer},sid={series} v={v}i,f={f},s=\"{s}\" {time}\n"));
        }
        text
    }

    /// Returns the statement that deletes a batch.
    pub fn delete_statement(self, writer: u64, batch_number: u64) -> String {
        let start = self.start_ns + batch_number * self.lines * self.line_interval_ns;
        let end = start + self.lines * self.line_interval_ns;
        format!("DELETE FROM m WHERE writer = '{writer}' AND time >= {start} AND time < {end}")
    }
}

impl Oracle {
    pub fn new(workload: Workload) -> Self {
        Self { workload, batches: BTreeMap::new(), backup: None }
    }

    /// Picks and records the writer's next change: usually a new batch, sometimes an overwrite or, if
    /// `with_deletes` is set, a delete.
    pub fn begin(&mut self, writer: u64, with_deletes: bool, random: &mut Random) -> Change {
        let batch_count = self.batches.range((writer, 0)..(writer + 1, 0)).count() as u64;
        let (batch_number, state) = match random.below(8) {
            0 if batch_count > 0 && with_deletes => (random.below(batch_count), BatchState::Absent),
            1 | 2 if batch_count > 0 => {
                (random.below(batch_count), BatchState::Version(random.below(1 << 30)))
            }
            _ => (batch_count, BatchState::Version(0)),
        };
        for batches in self.backup.iter_mut().chain([&mut self.batches]) {
            batches.entry((writer, batch_number)).or_insert_with(|| vec![BatchState::Absent]).push(state);
        }
        Change { writer, batch_number, state }
    }

    /// Records that the change was acknowledged.
    pub fn acknowledge(&mut self, change: Change) {
        self.batches.insert((change.writer, change.batch_number), vec![change.state]);
    }

    /// Records the start of a backup, which must contain everything acknowledged so far.
    #[allow(dead_code, reason = "simulated clusters make no backups")]
    pub fn begin_backup(&mut self) {
        self.backup = Some(self.batches.clone());
    }

    /// Returns an oracle for the contents of the most recent backup.
    #[allow(dead_code, reason = "simulated clusters make no backups")]
    pub fn for_backup(&self) -> Self {
        Self { workload: self.workload, batches: self.backup.clone().unwrap_or_default(), backup: None }
    }

    /// Returns the number of batches whose latest change was acknowledged.
    pub fn acknowledged_batches(&self) -> usize {
        self.batches.values().filter(|candidates| candidates.len() == 1).count()
    }

    /// Checks the stored points against the candidates and describes the first mismatch.
    pub fn verify(&self, stored: StoredPoints) -> Result<(), String> {
        self.verify_with(stored, |_, _, candidates| candidates.to_vec())
    }

    /// Checks the stored points like [`verify`](Self::verify), but accepts the states that `allowed` returns.
    /// `allowed` receives each batch's writer, batch number and candidates.
    pub fn verify_with(
        &self,
        mut stored: StoredPoints,
        allowed: impl Fn(u64, u64, &[BatchState]) -> Vec<BatchState>,
    ) -> Result<(), String> {
        for (&(writer, batch_number), candidates) in &self.batches {
            let candidates = allowed(writer, batch_number, candidates);
            for (series, time) in self.workload.points(writer, batch_number) {
                let actual = stored.remove(&(series, time));
                let is_possible = candidates.iter().any(|candidate| match (candidate, &actual) {
                    (BatchState::Absent, None) => true,
                    (BatchState::Version(version), Some(actual)) => *actual == row(series, time, *version),
                    _ => false,
                });
                if !is_possible {
                    return Err(format!(
                        "batch {batch_number} of writer {writer}, series {series}, time {time}: found \
                         {actual:?}, expected one of {candidates:?}"
                    ));
                }
            }
        }
        stored
            .first_key_value()
            .map_or(Ok(()), |point| Err(format!("found a point that was never written: {point:?}")))
    }
}
