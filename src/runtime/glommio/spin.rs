//! Keeps a core spinning briefly after it responds to a query. A client that sends queries sequentially will
//! send the next one soon, and a CPU that has gone to sleep is slow to wake and has cold caches.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use glommio::TaskQueueHandle;

use super::ticker::Ticker;
use super::{SPIN_BEFORE_PARK, spawn_into};

/// Time for a client on the same machine to wake up, read a response, and send its next query.
const AWAKE: Duration = Duration::from_micros(100);

/// A timer with this period keeps the executor spinning, because it only sleeps after [`SPIN_BEFORE_PARK`]
/// without work.
const TICK: Duration = SPIN_BEFORE_PARK.checked_div(4).expect("four is not zero").saturating_mul(3);

/// Keeps one core from sleeping.
pub struct Awake {
    queue: TaskQueueHandle,
    until: Cell<Instant>,
    is_ticking: Cell<bool>,
    /// The ticker for non-query work.
    others: Rc<Ticker>,
}

impl Awake {
    pub fn new(queue: TaskQueueHandle, others: Rc<Ticker>) -> Rc<Self> {
        Rc::new(Self { queue, until: Cell::new(Instant::now()), is_ticking: Cell::new(false), others })
    }

    /// Keeps the core awake for the next [`SPIN_TIME`]. Does nothing while there is other work, which keeps
    /// the core awake anyway and whose sender may need the CPU.
    pub fn stay(self: &Rc<Self>) {
        if self.others.is_quick.get() {
            return;
        }
        self.until.set(Instant::now() + AWAKE);
        if self.is_ticking.replace(true) {
            return;
        }
        let awake = Rc::clone(self);
        spawn_into(self.queue, async move {
            while Instant::now() < awake.until.get() && !awake.others.is_quick.get() {
                glommio::timer::sleep(TICK).await;
            }
            awake.is_ticking.set(false);
        });
    }
}

#[cfg(test)]
mod tests {
    use glommio::LocalExecutor;

    use super::super::heartbeat::Beats;
    use super::*;

    /// Waits until the core stops spinning.
    async fn rests(awake: &Awake) {
        while awake.is_ticking.get() {
            glommio::timer::sleep(AWAKE).await;
        }
    }

    #[test]
    fn a_core_stays_awake_for_a_while_and_only_while_there_is_no_other_work() {
        LocalExecutor::default().run(async {
            let queue = glommio::executor().current_task_queue();
            let others = Ticker::of_others(queue, &Beats::new());
            let awake = Awake::new(queue, Rc::clone(&others));
            awake.stay();
            awake.stay();
            assert!(awake.is_ticking.get());
            rests(&awake).await;
            awake.stay();
            assert!(awake.is_ticking.get());
            others.note();
            awake.until.set(Instant::now() + Duration::from_secs(3_600));
            // Other work stops the spinning before the deadline.
            rests(&awake).await;
            // On a busy machine, the ticker may already have gone idle again.
            others.note();
            awake.stay();
            assert!(!awake.is_ticking.get());
        });
    }
}
