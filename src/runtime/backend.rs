//! The production [`RuntimeBackend`], on top of a core's executor.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tidemark_engine::task::yield_budget::set_preemption_check;

use crate::executor::Executor;
use crate::heartbeat::Heartbeat;
use crate::policy::SPIN_TIME;
use crate::short_query::ShortQuery;
use crate::{LocalFuture, Priority, Runtime, RuntimeBackend, clock, helper};

/// How long a core counts as loaded after a write or background work.
const LOADED_TIME: Duration = Duration::from_millis(20);

pub(crate) struct Core {
    pub executor: Rc<Executor>,
    pub heartbeat: Rc<Heartbeat>,
    rng_state: Cell<u64>,
    loaded_until: Cell<Instant>,
    /// Set when the running query marks itself as long.
    pub is_marked_long: Cell<bool>,
}

/// Runs the future that `main` returns on `executor`, and returns its output.
pub(crate) fn run<T: 'static, F: Future<Output = T> + 'static>(
    executor: &Rc<Executor>,
    seed: u64,
    main: impl FnOnce(Runtime) -> F,
) -> T {
    set_preemption_check(|| Executor::current().is_some_and(|executor| executor.should_preempt()));
    let core = Rc::new(Core {
        executor: Rc::clone(executor),
        heartbeat: Heartbeat::new(sleep),
        rng_state: Cell::new(seed),
        loaded_until: Cell::new(executor.recent_time()),
        is_marked_long: Cell::new(false),
    });
    // As a task of its own, the heartbeat would outlive `main`, and keep the core's ring and threads.
    let heartbeat = Rc::clone(&core.heartbeat).run();
    executor.run(Box::pin(futures_lite::future::or(main(Runtime::new(Rc::new(core))), heartbeat)))
}

impl Core {
    fn is_loaded(&self) -> bool {
        self.executor.recent_time() < self.loaded_until.get()
    }

    /// Spawns a task whose polls count as work, unlike those of control and transport tasks.
    pub(crate) fn spawn_work(self: &Rc<Self>, priority: Priority, mut task: LocalFuture<()>) {
        let core = Rc::clone(self);
        let work = poll_fn(move |cx| {
            core.heartbeat.record_work();
            if matches!(priority, Priority::Ingest | Priority::Background) {
                core.loaded_until.set(core.executor.recent_time() + LOADED_TIME);
            }
            let polled = task.as_mut().poll(cx);
            if priority == Priority::Interactive && !core.is_loaded() {
                core.executor.expect_query();
            }
            polled
        });
        self.executor.spawn(priority, work);
    }
}

impl RuntimeBackend for Rc<Core> {
    fn spawn(&self, priority: Priority, task: LocalFuture<()>) {
        match priority {
            Priority::Control => self.executor.spawn(priority, task),
            Priority::Query => ShortQuery::new(task, Rc::clone(self)).detach(),
            _ => self.spawn_work(priority, task),
        }
    }

    fn spawn_transport(&self, priority: Priority, mut task: LocalFuture<()>) {
        let heartbeat = Rc::clone(&self.heartbeat);
        let transport = poll_fn(move |cx| {
            heartbeat.record_peer_traffic();
            task.as_mut().poll(cx)
        });
        self.executor.spawn(priority, transport);
    }

    fn is_long_query(&self) -> bool {
        self.executor.running_queue() == Priority::Query
    }

    fn mark_long_query(&self) {
        self.is_marked_long.set(true);
    }

    fn spawn_long_query(&self, task: LocalFuture<()>) {
        self.spawn_work(Priority::Query, task);
    }

    fn begin_query(&self, task: LocalFuture<()>, should_detach: Box<dyn Fn() -> bool>) -> LocalFuture<()> {
        let query = ShortQuery::new(task, Rc::clone(self));
        if self.is_loaded() || self.executor.running_queue() != Priority::Interactive {
            query.detach();
            return Box::pin(std::future::ready(()));
        }
        query.run_inline(should_detach)
    }

    fn is_lightly_loaded(&self) -> bool {
        !self.is_loaded() && !self.is_long_query()
    }

    fn may_spin(&self) -> bool {
        self.executor.may_spin
    }

    fn spin_briefly(&self) {
        if !self.is_loaded() {
            self.executor.spin_for(SPIN_TIME);
        }
    }

    fn sleep(&self, time: Duration) -> LocalFuture<()> {
        sleep(time)
    }

    fn housekeeping_tick(&self) -> LocalFuture<()> {
        Box::pin(Rc::clone(&self.heartbeat).next_tick())
    }

    fn wall_ns(&self) -> i64 {
        clock::wall_ns()
    }

    fn monotonic_ns(&self) -> u64 {
        clock::monotonic_ns()
    }

    fn uptime(&self) -> Option<clock::Uptime> {
        clock::uptime()
    }

    fn random(&self) -> u64 {
        crate::next_random(&self.rng_state)
    }

    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        helper::offload(work);
    }
}

pub(crate) fn sleep(time: Duration) -> LocalFuture<()> {
    Box::pin(async move {
        let executor = Executor::current().expect("BUG: a timer was polled outside its core");
        executor.timers.sleep(time).await;
    })
}
