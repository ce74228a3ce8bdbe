//! Reports WAL replay progress, as a bar on a terminal and as log lines otherwise.

use std::io::{IsTerminal, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tidemark_cli::errln;

use crate::cores::start::ReplayGauges;

/// Startups shorter than this report no progress.
const INITIAL_DELAY: Duration = Duration::from_millis(300);
const DRAW_INTERVAL: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(2);
const BAR_WIDTH: usize = 40;

/// Reports progress until dropped.
pub(crate) struct ReplayProgressReporter {
    /// Dropping this sender stops the reporting thread.
    stop: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl ReplayProgressReporter {
    pub(crate) fn watch(gauges: ReplayGauges) -> Self {
        let (end, ended) = mpsc::channel();
        let thread = std::thread::Builder::new().name("progress".to_owned()).spawn(move || {
            if ended.recv_timeout(INITIAL_DELAY) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            match std::io::stderr().is_terminal() {
                true => draw_until_stopped(&gauges, &ended),
                false => log_until_stopped(&gauges, &ended),
            }
        });
        // If the thread cannot be spawned, startup continues without progress reports.
        Self { stop: Some(end), thread: thread.ok() }
    }
}

impl Drop for ReplayProgressReporter {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn draw_until_stopped(gauges: &ReplayGauges, ended: &mpsc::Receiver<()>) {
    let mut is_drawn = false;
    loop {
        let (read, total) = (gauges.read.sum(), gauges.total.sum());
        if total > 0 {
            is_drawn = true;
            let _ = write!(std::io::stderr(), "\r{}", bar(read, total));
            let _ = std::io::stderr().flush();
        }
        if ended.recv_timeout(DRAW_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    if is_drawn {
        errln!("\r{}", bar(gauges.read.sum(), gauges.total.sum()));
    }
}

fn bar(read: u64, total: u64) -> String {
    let filled = (read.min(total) * BAR_WIDTH as u64 / total.max(1)) as usize;
    let percent = read.min(total) * 100 / total.max(1);
    format!(
        "reading the WAL [{}{}] {percent:3} % of {} MiB",
        "#".repeat(filled),
        "-".repeat(BAR_WIDTH - filled),
        total >> 20
    )
}

fn log_until_stopped(gauges: &ReplayGauges, ended: &mpsc::Receiver<()>) {
    let started = Instant::now();
    while ended.recv_timeout(LOG_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let (bytes_read, bytes_total) = (gauges.read.sum(), gauges.total.sum());
        let seconds = started.elapsed().as_secs();
        if bytes_total == 0 {
            tracing::info!(seconds, "opening metadata and shards, or waiting for the cluster");
            continue;
        }
        let percent = bytes_read * 100 / bytes_total;
        tracing::info!(percent, bytes_read, bytes_total, seconds, "reading the WAL");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_has_constant_width_and_ends_full() {
        let at = |read| bar(read, 8 << 20);
        assert_eq!(at(0).len(), at(8 << 20).len());
        assert!(at(4 << 20).contains("#-") && at(4 << 20).contains(" 50 %"));
        assert!(!at(9 << 20).contains('-') && at(9 << 20).contains("100 % of 8 MiB"));
        assert!(bar(0, 0).contains("  0 %"));
    }
}
