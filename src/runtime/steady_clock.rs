//! The steady clock: the time of day, which follows a step of the system clock only once it has lasted.
//!
//! It is monotonic time plus an offset, so a step cannot affect it between two checks. After each day of
//! uptime in which the system clock differed, the offset moves by the smallest difference of that day.
//!
//! The time is saved twice an hour, and the next process continues from there. Downtime looks like a step, so
//! after more than [`DOWNTIME_MAX_NS`] the steady clock lags for a day.
//!
//! ```text
//! clock   time, duration of the step, [size of the step]: decimal nanoseconds, separated by spaces
//! ```

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use crate::clock::{monotonic_ns, wall_ns};

const SECOND_NS: i64 = 1_000_000_000;
const HOUR_NS: i64 = 3_600 * SECOND_NS;
/// The largest difference that is followed at once. It covers the delay between reading the two clocks.
const JITTER_MAX_NS: i64 = SECOND_NS;
/// The largest forward difference at startup that is followed at once.
const DOWNTIME_MAX_NS: i64 = HOUR_NS;
/// How long any other difference must last.
const PROBATION_NS: i64 = 24 * HOUR_NS;
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// More frequent saves would write more than the data of a quiet node. The saved time lags by up to this
/// interval, which must not make a restart look like a step.
const SAVE_INTERVAL_NS: i64 = DOWNTIME_MAX_NS / 2;

/// The steady time minus the monotonic time. Only [`start`] and its thread write this.
static OFFSET_NS: AtomicI64 = AtomicI64::new(NOT_STARTED);
const NOT_STARTED: i64 = i64::MIN;

/// Returns nanoseconds since the Unix epoch, or `None` before [`start`].
#[inline]
pub(crate) fn now_ns() -> Option<i64> {
    let offset_ns = OFFSET_NS.load(Ordering::Relaxed);
    (offset_ns != NOT_STARTED).then(|| offset_ns.saturating_add_unsigned(monotonic_ns()))
}

/// Resumes the clock from its file in `dir`, and starts a thread that compares it with the system clock.
pub fn start(dir: &Path) -> Result<(), String> {
    let path = dir.join("clock");
    let text = fs::read_to_string(&path).unwrap_or_default();
    let (mut state, mut checked_ns) = (State::resume(&text, wall_ns()), monotonic_ns() as i64);
    let (mut saved, mut logged_ns) = (None, 0);
    let mut check = move || {
        let (now_ns, wall_ns) = (monotonic_ns() as i64, wall_ns());
        state.advance(now_ns - std::mem::replace(&mut checked_ns, now_ns), wall_ns);
        OFFSET_NS.store(state.time_ns - now_ns, Ordering::Relaxed);
        let ahead_ns = wall_ns - state.time_ns;
        if ahead_ns.abs_diff(std::mem::replace(&mut logged_ns, ahead_ns)) > JITTER_MAX_NS as u64
            && ahead_ns != 0
        {
            tracing::warn!(
                ahead_seconds = ahead_ns / SECOND_NS,
                "the clock is {} the last known time; data expires by the earlier of the two until the \
                 difference has lasted for a day of uptime",
                if ahead_ns > 0 { "ahead of" } else { "behind" }
            );
        }
        if saved.is_none_or(|saved| state.should_save(&saved)) {
            match save(&path, &state) {
                Ok(()) => saved = Some(state),
                Err(error) => tracing::warn!(%error, path = %path.display(), "failed to save the time"),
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
    thread.map(drop).map_err(|error| format!("failed to start the clock thread: {error}"))
}

/// The steady clock as of its last check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct State {
    /// Never negative.
    time_ns: i64,
    /// For how long the system clock has been off by at least `step_ns`.
    lasted_ns: i64,
    /// Positive if the system clock is ahead, and 0 if the clocks agree.
    step_ns: i64,
}

impl State {
    /// Continues from the text of the file, or from the system clock if that is missing or unreadable.
    fn resume(text: &str, wall_ns: i64) -> Self {
        let mut numbers = text.split_whitespace().map_while(|word| word.parse::<i64>().ok());
        match (numbers.next(), numbers.next(), numbers.next()) {
            (Some(time_ns @ 0..), Some(lasted_ns), step_ns)
                if !(0..=DOWNTIME_MAX_NS).contains(&(wall_ns - time_ns)) =>
            {
                Self { time_ns, lasted_ns, step_ns: step_ns.unwrap_or(0) }
            }
            _ => Self { time_ns: wall_ns, ..Self::default() },
        }
    }

    fn to_text(self) -> String {
        format!("{} {} {}\n", self.time_ns, self.lasted_ns, self.step_ns)
    }

    /// Advances the clock by `elapsed_ns` of uptime, after which the system clock shows `wall_ns`.
    fn advance(&mut self, elapsed_ns: i64, wall_ns: i64) {
        let time_ns = self.time_ns.saturating_add(elapsed_ns);
        let (ahead_ns, lasted_ns) = (wall_ns - time_ns, self.lasted_ns.saturating_add(elapsed_ns));
        let step_ns = std::cmp::min_by_key(self.step_ns, ahead_ns, |step_ns| step_ns.unsigned_abs());
        *self = if ahead_ns.abs() <= JITTER_MAX_NS {
            Self { time_ns: wall_ns, ..Self::default() }
        } else if ahead_ns.signum() != self.step_ns.signum() {
            Self { time_ns, lasted_ns: 0, step_ns: ahead_ns }
        } else if lasted_ns < PROBATION_NS {
            Self { time_ns, lasted_ns, step_ns }
        } else {
            Self { time_ns: time_ns + step_ns, ..Self::default() }
        };
    }

    /// Returns whether the saved state is too old, or a step has begun or ended since.
    fn should_save(&self, saved: &Self) -> bool {
        self.time_ns.abs_diff(saved.time_ns) >= SAVE_INTERVAL_NS as u64
            || self.step_ns.signum() != saved.step_ns.signum()
    }
}

fn save(path: &Path, state: &State) -> std::io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = fs::File::create(&temporary)?;
    file.write_all(state.to_text().as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = HOUR_NS / 60;
    const DAY: i64 = 24 * HOUR_NS;
    const YEAR: i64 = 365 * DAY;
    const START: i64 = 50 * YEAR;

    /// Returns how far the steady clock has moved after phases, each with a duration and the error of the
    /// system clock. The process restarts every ten hours.
    fn moved_by(phases: &[(i64, i64)]) -> i64 {
        let (mut state, mut now) = (State::resume("", START), START);
        for (duration, error) in phases {
            for _ in 0..duration / MINUTE {
                now += MINUTE;
                state.advance(MINUTE, now + error);
                if (now - START) % (10 * HOUR_NS) == 0 {
                    state = State::resume(&state.to_text(), now + error);
                }
            }
        }
        state.time_ns - now
    }

    #[test]
    fn only_a_step_that_has_lasted_for_a_day_is_followed() {
        for step in [YEAR, -YEAR] {
            assert_eq!(moved_by(&[(DAY, step)]), 0);
            assert_eq!(moved_by(&[(DAY + MINUTE, step)]), step);
            assert_eq!(moved_by(&[(DAY, step), (MINUTE, 0), (DAY, step)]), 0);
            assert_eq!(moved_by(&[(DAY, step), (DAY, -step)]), 0);
            assert_eq!(moved_by(&[(DAY, step), (HOUR_NS, 10 * step)]), step);
        }
        assert_eq!(moved_by(&[(MINUTE, 50 * MINUTE), (MINUTE, 100 * MINUTE)]), 0);
    }

    #[test]
    fn saved_time_is_resumed_unless_the_downtime_was_short() {
        let resumed = |text: &str| State::resume(text, START).time_ns - START;
        assert_eq!(resumed(&format!("{} 0\n", START - YEAR)), -YEAR);
        assert_eq!(resumed(&format!("{} 0 0\n", START + MINUTE)), MINUTE);
        for text in [&format!("{} 0 0\n", START - HOUR_NS), "", "7", "x 0", "-9223372036854775808 0"] {
            assert_eq!(resumed(text), 0, "{text}");
        }
    }

    #[test]
    fn time_is_saved_twice_an_hour_and_when_the_clock_steps() {
        let mut state = State::resume("", START);
        let (mut saved, mut saves) = (state, Vec::new());
        for minute in 1..100 {
            let step = if (70..75).contains(&minute) { YEAR } else { 0 };
            state.advance(MINUTE, START + minute * MINUTE + step);
            if state.should_save(&saved) {
                saved = state;
                saves.push(minute);
            }
        }
        assert_eq!(saves, [30, 60, 70, 75]);
    }
}
