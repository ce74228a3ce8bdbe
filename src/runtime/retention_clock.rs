//! The retention clock, which decides when data expires. It prevents data loss if the system clock briefly
//! jumps far ahead.
//!
//! The system clock is checked once a minute, and the time is saved to disk twice an hour. The last saved
//! time plus the process's uptime since then is a lower bound for the current time. If the system clock is
//! more than an hour ahead of that bound, a warning is logged, and the retention clock keeps advancing from
//! the saved time. The system clock is trusted again once it has stayed ahead for a day of uptime. After long
//! downtime, data is therefore retained for one extra day.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const HOUR_NS: i64 = 3_600 * 1_000_000_000;
/// The largest forward jump that is trusted immediately, and how long a larger jump must persist to be
/// trusted.
const AHEAD_MAX_NS: i64 = HOUR_NS;
const DOUBTED_MAX_NS: i64 = 24 * HOUR_NS;
const INTERVAL: Duration = Duration::from_secs(60);
/// Saves are infrequent because each one writes more to disk than a request from a slow client does. After a
/// restart the saved time lags by up to this interval, so it must leave a margin for downtime within
/// [`AHEAD_MAX_NS`].
const SAVE_INTERVAL_NS: i64 = AHEAD_MAX_NS / 2;

/// How far the system clock is ahead of the retention clock. Only [`start`] and its thread write this.
static AHEAD_NS: AtomicI64 = AtomicI64::new(0);

/// Converts a system clock time to retention clock time, both in nanoseconds since the Unix epoch.
pub fn settled(wall_ns: i64) -> i64 {
    wall_ns.saturating_sub(AHEAD_NS.load(Ordering::Relaxed))
}

/// Checks the system clock now, and starts a thread that checks it once a minute. The state is saved in
/// `dir`.
pub fn watch(folder: &Path) -> Result<(), String> {
    let (path, begun) = (folder.join("clock"), Instant::now());
    let mut known = read(&path);
    let mut saved = None;
    let mut look = move || {
        let wall_ns = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64);
        let seen = known.look(wall_ns, begun.elapsed().as_nanos() as i64);
        if seen.is_new {
            tracing::warn!(
                ahead_seconds = seen.ahead_ns / 1_000_000_000,
                "the clock is ahead of the last known time; retention will ignore the jump until it \
                 has lasted for a day of uptime"
            );
        }
        AHEAD_NS.store(seen.ahead_ns, Ordering::Relaxed);
        if saved.is_none_or(|saved| known.is_worth_saving(&saved)) {
            match save(&path, &known) {
                Ok(()) => saved = Some(known),
                Err(error) => {
                    tracing::warn!(%error, path = %path.display(), "failed to save the retention clock")
                }
            }
        }
    };
    look();
    let ticking = move || {
        loop {
            std::thread::sleep(INTERVAL);
            look();
        }
    };
    let thread = std::thread::Builder::new().name("clock".to_owned()).spawn(ticking);
    thread.map(drop).map_err(|error| format!("failed to start the retention clock thread: {error}"))
}

/// The state of the retention clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Known {
    /// The retention clock's time at the last check. `None` before the first check ever.
    time_ns: Option<i64>,
    /// How long the system clock has been too far ahead.
    doubted_ns: i64,
    /// The process's uptime at the last check.
    run_ns: i64,
}

struct Seen {
    /// How far the system clock is ahead of the retention clock.
    ahead_ns: i64,
    /// True if the system clock was not ahead at the previous check.
    is_new: bool,
}

impl Known {
    /// Returns whether the saved state is too old, or differs in whether the system clock is trusted.
    fn is_worth_saving(&self, saved: &Self) -> bool {
        let moved_ns = self.time_ns.unwrap_or(0).abs_diff(saved.time_ns.unwrap_or(0));
        moved_ns >= SAVE_INTERVAL_NS as u64 || (self.doubted_ns > 0) != (saved.doubted_ns > 0)
    }

    /// Advances the retention clock, given the system time and the process's uptime.
    fn look(&mut self, wall_ns: i64, run_ns: i64) -> Seen {
        let passed_ns = run_ns - self.run_ns;
        self.run_ns = run_ns;
        let expected_ns = self.time_ns.map_or(wall_ns, |time| time.saturating_add(passed_ns));
        let ahead_ns = wall_ns.saturating_sub(expected_ns);
        let was_doubted = self.doubted_ns > 0;
        self.doubted_ns = if ahead_ns > AHEAD_MAX_NS { self.doubted_ns + passed_ns.max(1) } else { 0 };
        if self.doubted_ns == 0 || self.doubted_ns >= DOUBTED_MAX_NS {
            *self = Self { time_ns: Some(wall_ns), doubted_ns: 0, run_ns };
            return Seen { ahead_ns: 0, is_new: false };
        }
        self.time_ns = Some(expected_ns);
        Seen { ahead_ns, is_new: !was_doubted }
    }
}

/// Loads the saved state. Returns the default state if the file is missing or unreadable.
fn read(path: &PathBuf) -> Known {
    let text = fs::read_to_string(path).unwrap_or_default();
    let mut numbers = text.split_whitespace().map(|word| word.parse::<i64>().ok());
    match (numbers.next().flatten(), numbers.next().flatten()) {
        (Some(time_ns), Some(doubted_ns)) => Known { time_ns: Some(time_ns), doubted_ns, run_ns: 0 },
        _ => Known::default(),
    }
}

fn save(path: &Path, known: &Known) -> std::io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = fs::File::create(&temporary)?;
    writeln!(file, "{} {}", known.time_ns.unwrap_or_default(), known.doubted_ns)?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = HOUR_NS / 60;
    const YEAR: i64 = 365 * 24 * HOUR_NS;

    #[test]
    fn a_clock_that_is_ahead_for_a_minute_changes_nothing() {
        let (mut known, start) = (Known::default(), 50 * YEAR);
        assert_eq!(known.look(start, 0).ahead_ns, 0, "the first reading is trusted");
        let seen = known.look(start + 10 * YEAR, MINUTE);
        assert_eq!((seen.ahead_ns, seen.is_new), (10 * YEAR - MINUTE, true));
        assert!(!known.look(start + 10 * YEAR + MINUTE, 2 * MINUTE).is_new, "the jump is reported only once");
        assert_eq!(known.look(start + 3 * MINUTE, 3 * MINUTE).ahead_ns, 0);
        assert_eq!(known, Known { time_ns: Some(start + 3 * MINUTE), doubted_ns: 0, run_ns: 3 * MINUTE });
    }

    #[test]
    fn a_clock_that_stays_ahead_is_believed_after_a_day_of_running_restarts_included() {
        let mut known = Known { time_ns: Some(50 * YEAR), ..Known::default() };
        let mut minutes = 0;
        while known.look(51 * YEAR + minutes * MINUTE, minutes % 600 * MINUTE).ahead_ns > 0 {
            minutes += 1;
            if minutes % 600 == 0 {
                known.run_ns = 0;
            }
        }
        assert!((24 * 60..24 * 60 + 10).contains(&minutes), "{minutes}");
    }

    #[test]
    fn the_time_is_saved_twice_an_hour_and_when_the_clock_jumps() {
        let mut known = Known::default();
        known.look(50 * YEAR, 0);
        let (mut saved, mut saves) = (known, Vec::new());
        for minute in 1..100 {
            let jump = if (70..75).contains(&minute) { YEAR } else { 0 };
            known.look(50 * YEAR + minute * MINUTE + jump, minute * MINUTE);
            if known.is_worth_saving(&saved) {
                saved = known;
                saves.push(minute);
            }
        }
        assert_eq!(saves, [30, 60, 70, 75]);
    }

    #[test]
    fn what_is_saved_is_read_again_and_what_is_not_is_not_missed() {
        let folder = tempfile::tempdir().expect("temporary directory");
        let path = folder.path().join("clock");
        assert_eq!(read(&path), Known::default());
        let known = Known { time_ns: Some(7), doubted_ns: 5, run_ns: 0 };
        save(&path, &known).expect("saved");
        assert_eq!(read(&path), known);
        fs::write(&path, "7").expect("truncated");
        assert_eq!(read(&path), Known::default());
    }
}
