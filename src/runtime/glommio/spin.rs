//! Keeps a core spinning briefly after it responds to a query. A client that sends queries sequentially will
//! send the next one soon, and a CPU that has gone to sleep is slow to wake and has cold caches.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use glommio::TaskQueueHandle;

use super::spawn::spawn_into;
use super::ticker::Ticker;
use crate::policy::{SPIN_BEFORE_PARK, SPIN_TIME};

/// A timer with this period keeps the executor spinning, because it only sleeps after [`SPIN_BEFORE_PARK`]
/// without work.
const TICK: Duration = SPIN_BEFORE_PARK.checked_div(4).expect("four is not zero").saturating_mul(3);

/// Keeps one core from sleeping.
pub(crate) struct Spinner {
    queue: TaskQueueHandle,
    until: Cell<Instant>,
    is_ticking: Cell<bool>,
    /// The periodic timer that runs while the core has non-query work.
    other_work_ticker: Rc<Ticker>,
}

impl Spinner {
    pub(crate) fn new(queue: TaskQueueHandle, other_work_ticker: Rc<Ticker>) -> Rc<Self> {
        Rc::new(Self {
            queue,
            until: Cell::new(Instant::now()),
            is_ticking: Cell::new(false),
            other_work_ticker,
        })
    }

    /// Keeps the core awake for the next [`SPIN_TIME`]. Does nothing while the core has non-query work,
    /// because that work keeps it awake anyway, and a local client that sends writes may need the CPU.
    pub(crate) fn keep_awake(self: &Rc<Self>) {
        if self.other_work_ticker.is_active.get() {
            return;
        }
        self.until.set(Instant::now() + SPIN_TIME);
        if self.is_ticking.replace(true) {
            return;
        }
        let spinner = Rc::clone(self);
        spawn_into(self.queue, async move {
            while Instant::now() < spinner.until.get() && !spinner.other_work_ticker.is_active.get() {
                glommio::timer::sleep(TICK).await;
            }
            spinner.is_ticking.set(false);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::glommio::tests::on_core;
    use crate::heartbeat::Heartbeat;

    /// Waits until the core stops spinning.
    async fn wait_until_stopped(spinner: &Spinner) {
        while spinner.is_ticking.get() {
            glommio::timer::sleep(SPIN_TIME).await;
        }
    }

    #[test]
    fn core_spins_briefly_and_only_without_other_work() {
        on_core(|_| async {
            let queue = glommio::executor().current_task_queue();
            let other_work_ticker = Ticker::for_other_work(queue, &Heartbeat::new(crate::glommio::sleep));
            let spinner = Spinner::new(queue, Rc::clone(&other_work_ticker));
            spinner.keep_awake();
            spinner.keep_awake();
            assert!(spinner.is_ticking.get());
            wait_until_stopped(&spinner).await;
            spinner.keep_awake();
            assert!(spinner.is_ticking.get());
            other_work_ticker.is_active.set(true);
            spinner.until.set(Instant::now() + Duration::from_secs(3_600));
            // Other work stops the spinning before the deadline.
            wait_until_stopped(&spinner).await;
            spinner.keep_awake();
            assert!(!spinner.is_ticking.get());
        });
    }
}
