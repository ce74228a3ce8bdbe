//! Progress indicators, drawn on standard error if it is a terminal.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use indicatif::{HumanCount, ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Queries that finish within this time show no progress indicator.
const DISPLAY_DELAY: Duration = Duration::from_millis(500);

/// The spinner of a running query. Cheap to clone.
#[derive(Clone)]
pub(crate) struct QueryProgress(Arc<Mutex<State>>);

struct State {
    started: Instant,
    rows: u64,
    bar: Option<ProgressBar>,
    is_hidden: bool,
}

impl QueryProgress {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(State { started: Instant::now(), rows: 0, bar: None, is_hidden: false })))
    }

    /// Adds to the count of rows received.
    pub(crate) fn add_rows(&self, rows: u64) {
        if let Ok(mut state) = self.0.lock() {
            state.rows += rows;
        }
    }

    /// Redraws the spinner, unless the query has run for less than [`DISPLAY_DELAY`].
    pub(crate) fn tick(&self) {
        let Ok(mut state) = self.0.lock() else { return };
        if state.is_hidden || state.started.elapsed() < DISPLAY_DELAY {
            return;
        }
        let (rows, seconds) = (state.rows, state.started.elapsed().as_secs_f64());
        let bar = state.bar.get_or_insert_with(|| {
            let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
            bar.set_style(style("{spinner} {msg}"));
            bar
        });
        let row_count = if rows > 0 { format!(", {} rows", HumanCount(rows)) } else { String::new() };
        bar.set_message(format!("{seconds:.1} s{row_count}  (Ctrl-C to cancel)"));
        bar.tick();
    }

    /// Stops drawing the spinner, because a pager has the screen.
    pub(crate) fn hide(&self) {
        if let Ok(mut state) = self.0.lock() {
            state.is_hidden = true;
        }
    }

    /// Erases the spinner.
    pub(crate) fn clear(&self) {
        if let Ok(mut state) = self.0.lock()
            && let Some(bar) = state.bar.take()
        {
            bar.finish_and_clear();
        }
    }
}

/// Creates the progress bar for an import of `total` bytes, or a spinner if the size is unknown.
pub(crate) fn import_bar(total: Option<u64>) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr());
    bar.set_style(match total {
        Some(_) => style("{bar:30} {percent:>3} % of {total_bytes}  {msg}  {eta} left"),
        None => style("{spinner} {bytes}  {msg}"),
    });
    bar
}

/// Formats the point count and rate for the import progress bar.
pub(crate) fn import_message(points: u64, elapsed: Duration) -> String {
    let rate = points as f64 / elapsed.as_secs_f64().max(0.001);
    format!("{} points, {} points/s", HumanCount(points), HumanCount(rate as u64))
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}
