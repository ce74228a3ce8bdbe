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
/// The largest forward jump of the system clock that is trusted immediately.
const AHEAD_MAX_NS: i64 = HOUR_NS;
/// How long a larger jump must persist before it is trusted.
const DISTRUST_MAX_NS: i64 = 24 * HOUR_NS;
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum time between saves. On a node with a low write rate, more frequent saves would write more to disk
/// than the data does. After a restart, the saved time lags by up to this interval plus the downtime. The
/// interval is half of [`AHEAD_MAX_NS`], so that a short downtime does not look like a clock jump.
const SAVE_INTERVAL_NS: i64 = AHEAD_MAX_NS / 2;

/// How far the system clock is ahead of the retention clock. Only [`start`] and its thread write this.
static AHEAD_NS: AtomicI64 = AtomicI64::new(0);

/// Converts a system clock time to retention clock time, both in nanoseconds since the Unix epoch.
#[inline]
pub fn retention_time(wall_ns: i64) -> i64 {
    wall_ns.saturating_sub(AHEAD_NS.load(Ordering::Relaxed))
}

/// Checks the system clock now, and starts a thread that checks it once a minute. The state is saved in
/// `dir`.
pub fn start(dir: &Path) -> Result<(), String> {
    let (path, started) = (dir.join("clock"), Instant::now());
    let mut state = read(&path);
    let mut saved = None;
    let mut check = move || {
        let wall_ns = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64);
        let skew = state.update(wall_ns, started.elapsed().as_nanos() as i64);
        if skew.is_new {
            tracing::warn!(
                ahead_seconds = skew.ahead_ns / 1_000_000_000,
                "the clock is ahead of the last known time; retention will ignore the jump until it \
                 has lasted for a day of uptime"
            );
        }
        AHEAD_NS.store(skew.ahead_ns, Ordering::Relaxed);
        if saved.is_none_or(|saved| state.should_save(&saved)) {
            match save(&path, &state) {
                Ok(()) => saved = Some(state),
                Err(error) => {
                    tracing::warn!(%error, path = %path.display(), "failed to save the retention clock")
                }
            }
        }
    };
    check();
    let check_loop = move || {
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            check();
        }
    };
    let thread = std::thread::Builder::new().name("clock".to_owned()).spawn(check_loop);
    thread.map(drop).map_err(|error| format!("failed to start the retention clock thread: {error}"))
}

/// The state of the retention clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ClockState {
    /// The retention clock's time at the last check. `None` before the first check ever.
    time_ns: Option<i64>,
    /// How long the system clock has been too far ahead.
    distrusted_ns: i64,
    /// The process's uptime at the last check.
    uptime_ns: i64,
}

struct Skew {
    /// How far the system clock is ahead of the retention clock.
    ahead_ns: i64,
    /// True if the system clock was not ahead at the previous check.
    is_new: bool,
}

impl ClockState {
    /// Returns whether the saved state is too old, or differs in whether the system clock is trusted.
    fn should_save(&self, saved: &Self) -> bool {
        let change_ns = self.time_ns.unwrap_or(0).abs_diff(saved.time_ns.unwrap_or(0));
        change_ns >= SAVE_INTERVAL_NS as u64 || (self.distrusted_ns > 0) != (saved.distrusted_ns > 0)
    }

    /// Advances the retention clock, given the system time and the process's uptime.
    fn update(&mut self, wall_ns: i64, uptime_ns: i64) -> Skew {
        let elapsed_ns = uptime_ns - self.uptime_ns;
        self.uptime_ns = uptime_ns;
        let expected_ns = self.time_ns.map_or(wall_ns, |time| time.saturating_add(elapsed_ns));
        let ahead_ns = wall_ns.saturating_sub(expected_ns);
        let was_distrusted = self.distrusted_ns > 0;
        self.distrusted_ns = if ahead_ns > AHEAD_MAX_NS { self.distrusted_ns + elapsed_ns.max(1) } else { 0 };
        if self.distrusted_ns == 0 || self.distrusted_ns >= DISTRUST_MAX_NS {
            *self = Self { time_ns: Some(wall_ns), distrusted_ns: 0, uptime_ns };
            return Skew { ahead_ns: 0, is_new: false };
        }
        self.time_ns = Some(expected_ns);
        Skew { ahead_ns, is_new: !was_distrusted }
    }
}

/// Loads the saved state. Returns the default state if the file is missing or unreadable.
fn read(path: &PathBuf) -> ClockState {
    let text = fs::read_to_string(path).unwrap_or_default();
    let mut numbers = text.split_whitespace().map(|word| word.parse::<i64>().ok());
    match (numbers.next().flatten(), numbers.next().flatten()) {
        (Some(time_ns), Some(distrusted_ns)) => {
            ClockState { time_ns: Some(time_ns), distrusted_ns, uptime_ns: 0 }
        }
        _ => ClockState::default(),
    }
}

fn save(path: &Path, state: &ClockState) -> std::io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = fs::File::create(&temporary)?;
    writeln!(file, "{} {}", state.time_ns.unwrap_or_default(), state.distrusted_ns)?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = HOUR_NS / 60;
    const YEAR: i64 = 365 * 24 * HOUR_NS;

    #[test]
    fn brief_forward_jump_is_ignored() {
        let (mut state, start) = (ClockState::default(), 50 * YEAR);
        assert_eq!(state.update(start, 0).ahead_ns, 0, "the first reading is trusted");
        let skew = state.update(start + 10 * YEAR, MINUTE);
        assert_eq!((skew.ahead_ns, skew.is_new), (10 * YEAR - MINUTE, true));
        assert!(
            !state.update(start + 10 * YEAR + MINUTE, 2 * MINUTE).is_new,
            "the jump is reported only once"
        );
        assert_eq!(state.update(start + 3 * MINUTE, 3 * MINUTE).ahead_ns, 0);
        assert_eq!(
            state,
            ClockState { time_ns: Some(start + 3 * MINUTE), distrusted_ns: 0, uptime_ns: 3 * MINUTE }
        );
    }

    #[test]
    fn lasting_jump_is_trusted_after_a_day_across_restarts() {
        let mut state = ClockState { time_ns: Some(50 * YEAR), ..ClockState::default() };
        let mut minutes = 0;
        while state.update(51 * YEAR + minutes * MINUTE, minutes % 600 * MINUTE).ahead_ns > 0 {
            minutes += 1;
            if minutes % 600 == 0 {
                state.uptime_ns = 0;
            }
        }
        assert!((24 * 60..24 * 60 + 10).contains(&minutes), "{minutes}");
    }

    #[test]
    fn the_time_is_saved_twice_an_hour_and_when_the_clock_jumps() {
        let mut state = ClockState::default();
        state.update(50 * YEAR, 0);
        let (mut saved, mut saves) = (state, Vec::new());
        for minute in 1..100 {
            let jump = if (70..75).contains(&minute) { YEAR } else { 0 };
            state.update(50 * YEAR + minute * MINUTE + jump, minute * MINUTE);
            if state.should_save(&saved) {
                saved = state;
                saves.push(minute);
            }
        }
        assert_eq!(saves, [30, 60, 70, 75]);
    }

    #[test]
    fn state_round_trips_and_bad_files_are_ignored() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = dir.path().join("clock");
        assert_eq!(read(&path), ClockState::default());
        let state = ClockState { time_ns: Some(7), distrusted_ns: 5, uptime_ns: 0 };
        save(&path, &state).expect("failed to save the clock state");
        assert_eq!(read(&path), state);
        fs::write(&path, "7").expect("failed to truncate the clock file");
        assert_eq!(read(&path), ClockState::default());
    }
}
