//! Schedules short queries on glommio.

use std::future::poll_fn;
use std::rc::Rc;

use glommio::TaskQueueHandle;

use super::spawn::spawn_into;
use super::ticker::{TickerGuard, with_ticker};
use crate::LocalFuture;
use crate::short_query::{QueryScheduler, ShortQuery};

pub(super) struct QueryQueues {
    /// While the query runs, keeps a periodic timer going that recovers from missed wakeups.
    pub ticker: TickerGuard,
    pub short: TaskQueueHandle,
    pub long: TaskQueueHandle,
}

impl QueryScheduler for QueryQueues {
    fn before_poll(&self) {
        self.ticker.before_poll();
    }

    fn spawn_short(mut query: ShortQuery<Self>) {
        let queue = query.scheduler.short;
        let task = poll_fn(move |cx| {
            let polled = query.poll(cx);
            query.scheduler.ticker.after_poll();
            polled
        });
        spawn_into(queue, task);
    }

    fn spawn_long(&self, task: LocalFuture<()>) {
        spawn_into(self.long, with_ticker(task, Rc::clone(&self.ticker)));
    }
}
