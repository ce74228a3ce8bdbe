//! The steady clock: the time of day, which follows a step of the system clock only once it has lasted.
//!
//! It is monotonic time plus an offset, so a step cannot affect it between two checks. After each day of
//! uptime in which the system clock differed, the offset moves by the smallest difference of that day.
//!
//! The time is saved twice an hour, and the next process continues from there. Downtime looks like a step, so
//! after more than [`DOWNTIME_MAX_NS`] the steady clock lags for a day. [`likely_ns`] does not lag.
//!
//! ```text
//! clock   the fields of `State` as decimal numbers, separated by spaces; version 1 has only the first two
//! ```

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::clock::{monotonic_ns, wall_ns};
use crate::{ErrorContext, PlainError};

const SECOND_NS: i64 = 1_000_000_000;
const HOUR_NS: i64 = 3_600 * SECOND_NS;
/// The largest difference that is followed at once. It covers the delay between reading the two clocks.
const JITTER_MAX_NS: i64 = SECOND_NS;
/// The largest forward difference at startup that is followed at once.
const DOWNTIME_MAX_NS: i64 = HOUR_NS;
/// A longer gap at startup is more likely a wrong clock than downtime.
const LIKELY_DOWNTIME_MAX_NS: i64 = 7 * 24 * HOUR_NS;
/// How long any other difference must last.
const PROBATION_NS: i64 = 24 * HOUR_NS;
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// More frequent saves would write more than the data of a quiet node. The saved time lags by up to this
/// interval, which must not make a restart look like a step.
const SAVE_INTERVAL_NS: i64 = DOWNTIME_MAX_NS / 2;

/// The steady time minus the monotonic time. Only [`start`] and its thread write this.
static OFFSET_NS: AtomicI64 = AtomicI64::new(NOT_STARTED);
static AHEAD_NS: AtomicI64 = AtomicI64::new(0);
static DOWNTIME_NS: AtomicI64 = AtomicI64::new(0);
const NOT_STARTED: i64 = i64::MIN;
/// Asks the thread for an early check.
static CHECKS: OnceLock<flume::WeakSender<()>> = OnceLock::new();

/// Returns nanoseconds since the Unix epoch, or `None` before [`start`].
#[inline]
pub(crate) fn now_ns() -> Option<i64> {
    let offset_ns = OFFSET_NS.load(Ordering::Relaxed);
    (offset_ns != NOT_STARTED).then(|| offset_ns.saturating_add_unsigned(monotonic_ns()))
}

/// Returns the steady time plus recent downtime: what the system clock would show if it had not stepped.
/// If `wall_ns` reveals a new step, that is saved at once.
pub fn likely_ns(wall_ns: i64) -> Option<i64> {
    let time_ns = now_ns()?;
    if (wall_ns - time_ns).abs_diff(AHEAD_NS.load(Ordering::Relaxed)) > JITTER_MAX_NS as u64
        && let Some(checks) = CHECKS.get().and_then(flume::WeakSender::upgrade)
    {
        let _ = checks.try_send(());
    }
    Some(time_ns.saturating_add(DOWNTIME_NS.load(Ordering::Relaxed)))
}

/// The thread that checks the clock. Dropping it waits for a last check, so that a restart hides no step.
pub struct ClockThread(Option<(flume::Sender<()>, JoinHandle<()>)>);

impl Drop for ClockThread {
    fn drop(&mut self) {
        if let Some((running, thread)) = self.0.take() {
            drop(running);
            let _ = thread.join();
        }
    }
}

/// Resumes the clock from its file in `dir`, and starts a thread that compares it with the system clock.
pub fn start(dir: &Path) -> Result<ClockThread, PlainError> {
    let path = dir.join("clock");
    let text = fs::read_to_string(&path).unwrap_or_default();
    let (mut state, mut checked_ns) = (State::resume(&text, wall_ns()), monotonic_ns() as i64);
    let (mut saved, mut logged_ns) = (None, 0);
    let mut check = move || {
        let (now_ns, wall_ns) = (monotonic_ns() as i64, wall_ns());
        state.advance(now_ns - std::mem::replace(&mut checked_ns, now_ns), wall_ns);
        OFFSET_NS.store(state.time_ns - now_ns, Ordering::Relaxed);
        AHEAD_NS.store(state.ahead_ns, Ordering::Relaxed);
        DOWNTIME_NS.store(state.downtime_ns, Ordering::Relaxed);
        let ahead_ns = state.ahead_ns;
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
    let (running, checks) = flume::bounded(1);
    CHECKS.get_or_init(|| running.downgrade());
    let check_loop = move || {
        while checks.recv_timeout(CHECK_INTERVAL) != Err(flume::RecvTimeoutError::Disconnected) {
            check();
        }
        check();
    };
    let thread = std::thread::Builder::new().name("clock".to_owned()).spawn(check_loop);
    let thread = thread.context("failed to start the clock thread")?;
    Ok(ClockThread(Some((running, thread))))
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
    /// The system clock minus `time_ns`.
    ahead_ns: i64,
    /// The part of `ahead_ns` that is taken for downtime. The rest is a step. Never negative.
    downtime_ns: i64,
}

impl State {
    /// Continues from the text of the file, or from the system clock if that is missing or unreadable.
    fn resume(text: &str, wall_ns: i64) -> Self {
        let mut numbers = text.split_whitespace().map_while(|word| word.parse::<i64>().ok());
        let (Some(time_ns @ 0..), Some(lasted_ns)) = (numbers.next(), numbers.next()) else {
            return Self { time_ns: wall_ns, ..Self::default() };
        };
        let [step_ns, ahead_ns, downtime_ns] = std::array::from_fn(|_| numbers.next().unwrap_or(0));
        // A saved step either persists or has been corrected, whichever is closer to the system clock.
        let gaps = [ahead_ns, downtime_ns].map(|known_ns| (wall_ns - time_ns).saturating_sub(known_ns));
        let gap_ns = gaps.into_iter().min_by_key(|gap_ns| gap_ns.unsigned_abs());
        let gap_ns = gap_ns.filter(|gap_ns| (0..=LIKELY_DOWNTIME_MAX_NS).contains(gap_ns));
        let (time_ns, downtime_ns) = match downtime_ns.max(0).saturating_add(gap_ns.unwrap_or(0)) {
            short_ns @ ..=DOWNTIME_MAX_NS => (time_ns.saturating_add(short_ns), 0),
            long_ns => (time_ns, long_ns),
        };
        Self { time_ns, lasted_ns, step_ns, ahead_ns: wall_ns - time_ns, downtime_ns }
    }

    fn to_text(self) -> String {
        let Self { time_ns, lasted_ns, step_ns, ahead_ns, downtime_ns } = self;
        format!("{time_ns} {lasted_ns} {step_ns} {ahead_ns} {downtime_ns}\n")
    }

    /// Advances the clock by `elapsed_ns` of uptime, after which the system clock shows `wall_ns`.
    fn advance(&mut self, elapsed_ns: i64, wall_ns: i64) {
        let time_ns = self.time_ns.saturating_add(elapsed_ns);
        let (ahead_ns, lasted_ns) = (wall_ns - time_ns, self.lasted_ns.saturating_add(elapsed_ns));
        let step_ns = std::cmp::min_by_key(self.step_ns, ahead_ns, |step_ns| step_ns.unsigned_abs());
        *self = if ahead_ns.abs() <= JITTER_MAX_NS {
            Self { time_ns: wall_ns, ..Self::default() }
        } else if ahead_ns.signum() != self.step_ns.signum() {
            Self { time_ns, lasted_ns: 0, step_ns: ahead_ns, ahead_ns, ..*self }
        } else if lasted_ns < PROBATION_NS {
            Self { time_ns, lasted_ns, step_ns, ahead_ns, ..*self }
        } else {
            let downtime_ns = (self.downtime_ns - step_ns.max(0)).max(0);
            Self { time_ns: time_ns + step_ns, ahead_ns: ahead_ns - step_ns, downtime_ns, ..Self::default() }
        };
        // A clock that is set back was probably fast at startup.
        self.downtime_ns = self.downtime_ns.min(self.ahead_ns.max(0));
    }

    /// Returns whether the saved state is too old, or the system clock has stepped since.
    fn should_save(&self, saved: &Self) -> bool {
        self.time_ns.abs_diff(saved.time_ns) >= SAVE_INTERVAL_NS as u64
            || self.ahead_ns.abs_diff(saved.ahead_ns) > JITTER_MAX_NS as u64
    }
}

fn save(path: &Path, state: &State) -> std::io::Result<()> {
    match replace(path, state) {
        // An outdated file would delay retention after a restart. Overwriting its one sector needs no space.
        Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
            let mut file = fs::File::options().write(true).open(path)?;
            let width = file.metadata()?.len().min(512) as usize;
            file.write_all(format!("{:width$}", state.to_text()).as_bytes())?;
            file.sync_all()
        }
        replaced => replaced,
    }
}

fn replace(path: &Path, state: &State) -> std::io::Result<()> {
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
    fn restart_tells_a_step_from_downtime() {
        // The error of the system clock when the process stops and starts, and the time in between.
        for (before, after, downtime) in [
            (0, 0, 2 * DAY),
            (0, YEAR, 0),
            (0, -DAY, 0),
            (DAY, DAY, 2 * DAY),
            (3 * DAY, 3 * DAY - MINUTE, 0),
            (30 * MINUTE, 30 * MINUTE, MINUTE),
            (YEAR, 0, 2 * DAY),
            (-DAY, 0, 2 * DAY),
        ] {
            let mut state = State::resume("", START);
            state.advance(0, START + before);
            for _ in 0..2 {
                state = State::resume(&state.to_text(), START + downtime + after);
                state.advance(0, START + downtime + after);
                assert_eq!(
                    state.time_ns + state.downtime_ns,
                    START + downtime,
                    "{before} {after} {downtime}"
                );
            }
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
