//! The time by which data may be too old: a clock that is set years ahead for a minute must cost nobody their data.
//!
//! The time is checked once a minute, and saved on disk twice an hour. What was saved last, and how long the process has run since, tell the least that the
//! time can be now. A clock more than an hour ahead of that is told in the log, and believed when it has stayed so for a day of
//! running; until then the settled time goes on from the one saved. After a long rest data so stays a day longer than it must.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const HOUR_NS: i64 = 3_600 * 1_000_000_000;
/// How far ahead a clock may be to be believed at once, and for how long it must stay ahead to be believed all the same.
const AHEAD_MAX_NS: i64 = HOUR_NS;
const DOUBTED_MAX_NS: i64 = 24 * HOUR_NS;
const INTERVAL: Duration = Duration::from_secs(60);
/// A save writes more to the disk than a request of a slow sender does. After a restart the saved time is behind by up to this
/// much, which must leave room for the downtime within [`AHEAD_MAX_NS`].
const SAVE_INTERVAL_NS: i64 = AHEAD_MAX_NS / 2;

/// How far the clock of this process is ahead of the settled time. Written by the thread of [`watch`] alone.
static AHEAD_NS: AtomicI64 = AtomicI64::new(0);

/// The settled time for a moment on the clock, both in nanoseconds since 1970.
pub fn settled(wall_ns: i64) -> i64 {
    wall_ns.saturating_sub(AHEAD_NS.load(Ordering::Relaxed))
}

/// Looks at the clock now, and from now on once a minute; `folder` keeps what is known.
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
                "the clock is ahead of the time that is known; data is kept by the latter for a day of running"
            );
        }
        AHEAD_NS.store(seen.ahead_ns, Ordering::Relaxed);
        if saved.is_none_or(|saved| known.is_worth_saving(&saved)) {
            match save(&path, &known) {
                Ok(()) => saved = Some(known),
                Err(error) => tracing::warn!(%error, path = %path.display(), "the time is not saved"),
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
    thread.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
}

/// What is known of the time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Known {
    /// The settled time when somebody looked last; `None` before the first look ever.
    time_ns: Option<i64>,
    /// For how long the clock has been too far ahead.
    doubted_ns: i64,
    /// How long the process had run then.
    run_ns: i64,
}

struct Seen {
    /// How far the clock is ahead of the settled time.
    ahead_ns: i64,
    /// It was not the last time.
    is_new: bool,
}

impl Known {
    /// Returns whether the saved state is too old, or differs in whether the clock is doubted.
    fn is_worth_saving(&self, saved: &Self) -> bool {
        let moved_ns = self.time_ns.unwrap_or(0).abs_diff(saved.time_ns.unwrap_or(0));
        moved_ns >= SAVE_INTERVAL_NS as u64 || (self.doubted_ns > 0) != (saved.doubted_ns > 0)
    }

    /// `run_ns`: for how long the process has run.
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

/// Nothing is known where there is no file, or none that can be read.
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
        assert_eq!(known.look(start, 0).ahead_ns, 0, "there is nothing to tell it by");
        let seen = known.look(start + 10 * YEAR, MINUTE);
        assert_eq!((seen.ahead_ns, seen.is_new), (10 * YEAR - MINUTE, true));
        assert!(!known.look(start + 10 * YEAR + MINUTE, 2 * MINUTE).is_new, "told once");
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
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("clock");
        assert_eq!(read(&path), Known::default());
        let known = Known { time_ns: Some(7), doubted_ns: 5, run_ns: 0 };
        save(&path, &known).expect("saved");
        assert_eq!(read(&path), known);
        fs::write(&path, "7").expect("cut short");
        assert_eq!(read(&path), Known::default());
    }
}
