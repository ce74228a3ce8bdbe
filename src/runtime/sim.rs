//! The simulated runtime: a single thread, virtual time, and a task order determined by a seed.
//!
//! Time does not advance while any task is runnable. It then jumps to the next timer. All simulated cores
//! share one [`Simulation`], so the same seed also orders the messages between them. The cores of one
//! [`SimMachine`] can be stopped together, like a killed process.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use super::{LocalFuture, Priority, Runtime, RuntimeBackend, Uptime, next_random};

/// If this many polls happen without time advancing, the tasks are assumed to be busy-waiting forever.
const POLLS_MAX: u64 = 2_000_000;

/// Where the virtual wall clock starts: 2024-01-01.
const START_WALL_NS: i64 = 1_704_067_200_000_000_000;

/// The executor of all simulated cores; cheap to clone.
#[derive(Clone)]
pub struct Simulation(Rc<Inner>);

/// A group of simulated cores that are paused and killed together. Cheap to clone.
#[derive(Clone)]
pub struct SimMachine {
    simulation: Simulation,
    id: u64,
    /// Offset of this machine's wall clock from the simulation's.
    ahead_ns: Rc<Cell<i64>>,
    /// While the machine is frozen, holds the wakers of the tasks that tried to run.
    frozen: Rc<RefCell<Option<Vec<Waker>>>>,
}

/// The machine ID of tasks that belong to no machine.
const NO_MACHINE: u64 = 0;

#[derive(Default)]
struct Inner {
    rng_state: Cell<u64>,
    now_ns: Cell<u64>,
    next_id: Cell<u64>,
    boot_id: Cell<Option<u64>>,
    /// Maps each task ID to its machine ID and future.
    tasks: RefCell<BTreeMap<u64, (u64, LocalFuture<()>)>>,
    killed_machines: RefCell<BTreeSet<u64>>,
    /// Runnable tasks. The mutex is needed only because wakers must be `Send` and `Sync`.
    ready: Arc<Mutex<Vec<u64>>>,
    /// Pending timers, keyed by due time in nanoseconds and a unique ID.
    timers: RefCell<BTreeMap<(u64, u64), Waker>>,
}

struct TaskWaker {
    id: u64,
    ready: Arc<Mutex<Vec<u64>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let mut ready = self.ready.lock().expect("BUG: the ready queue mutex is poisoned");
        if !ready.contains(&self.id) {
            ready.push(self.id);
        }
    }
}

impl Simulation {
    pub fn new(seed: u64) -> Self {
        Self(Rc::new(Inner { rng_state: Cell::new(seed), ..Inner::default() }))
    }

    /// Returns a handle for one simulated core.
    pub fn runtime(&self) -> Runtime {
        Runtime::new(Rc::new(self.clone()))
    }

    pub fn add_machine(&self) -> SimMachine {
        let (ahead_ns, frozen) = Default::default();
        SimMachine { simulation: self.clone(), id: self.allocate_id() + 1, ahead_ns, frozen }
    }

    /// Sets the boot id of all machines. They have none at first, so every restart looks like a reboot.
    pub fn set_boot_id(&self, boot_id: u64) {
        self.0.boot_id.set(Some(boot_id));
    }

    pub fn now_ns(&self) -> u64 {
        self.0.now_ns.get()
    }

    /// Runs tasks until `main` completes. Panics on deadlock or livelock.
    pub fn block_on<T: 'static>(&self, main: impl Future<Output = T> + 'static) -> T {
        let result = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&result);
        self.spawn_on_machine(
            NO_MACHINE,
            Box::pin(async move {
                *slot.borrow_mut() = Some(main.await);
            }),
        );
        let (mut now_ns, mut polls) = (self.now_ns(), 0);
        loop {
            if let Some(value) = result.borrow_mut().take() {
                return value;
            }
            assert!(self.step(), "BUG: deadlock: no simulated task is runnable and no timer is set");
            polls = if self.now_ns() == now_ns { polls + 1 } else { 0 };
            now_ns = self.now_ns();
            assert!(polls < POLLS_MAX, "BUG: livelock: busy tasks prevent simulated time from advancing");
        }
    }

    /// Polls one task or advances time. Returns false if neither is possible.
    fn step(&self) -> bool {
        let inner = &self.0;
        let chosen = {
            let mut ready = inner.ready.lock().expect("BUG: the ready queue mutex is poisoned");
            if ready.is_empty() {
                None
            } else {
                let at = self.random() as usize % ready.len();
                Some(ready.swap_remove(at))
            }
        };
        let Some(id) = chosen else {
            let Some(((due_ns, _), waker)) = inner.timers.borrow_mut().pop_first() else { return false };
            inner.now_ns.set(inner.now_ns.get().max(due_ns));
            waker.wake();
            return true;
        };
        let Some((machine, mut task)) = inner.tasks.borrow_mut().remove(&id) else { return true };
        let waker = Waker::from(Arc::new(TaskWaker { id, ready: Arc::clone(&inner.ready) }));
        if task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()
            && !inner.killed_machines.borrow().contains(&machine)
        {
            inner.tasks.borrow_mut().insert(id, (machine, task));
        }
        true
    }

    fn spawn_on_machine(&self, machine: u64, task: LocalFuture<()>) {
        if self.0.killed_machines.borrow().contains(&machine) {
            return;
        }
        let id = self.allocate_id();
        self.0.tasks.borrow_mut().insert(id, (machine, task));
        self.0.ready.lock().expect("BUG: the ready queue mutex is poisoned").push(id);
    }

    fn allocate_id(&self) -> u64 {
        self.0.next_id.replace(self.0.next_id.get() + 1)
    }
}

impl RuntimeBackend for Simulation {
    fn spawn(&self, _: Priority, task: LocalFuture<()>) {
        self.spawn_on_machine(NO_MACHINE, task);
    }

    fn sleep(&self, time: Duration) -> LocalFuture<()> {
        let inner = Rc::clone(&self.0);
        let due_ns = inner.now_ns.get() + time.as_nanos() as u64;
        let id = self.allocate_id();
        Box::pin(poll_fn(move |cx| {
            if inner.now_ns.get() >= due_ns {
                return Poll::Ready(());
            }
            inner.timers.borrow_mut().insert((due_ns, id), cx.waker().clone());
            Poll::Pending
        }))
    }

    fn wall_ns(&self) -> i64 {
        START_WALL_NS + self.now_ns() as i64
    }

    fn monotonic_ns(&self) -> u64 {
        self.now_ns()
    }

    fn random(&self) -> u64 {
        next_random(&self.0.rng_state)
    }

    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

impl SimMachine {
    /// Returns a handle for one of the machine's cores.
    pub fn runtime(&self) -> Runtime {
        Runtime::new(Rc::new(self.clone()))
    }

    /// Drops all of the machine's tasks, including any that are spawned later.
    pub fn kill(&self) {
        let inner = &self.simulation.0;
        inner.killed_machines.borrow_mut().insert(self.id);
        let mut tasks = inner.tasks.borrow_mut();
        let killed_tasks = tasks.extract_if(.., |_, (machine, _)| *machine == self.id).collect::<Vec<_>>();
        drop(tasks);
        drop(killed_tasks);
    }

    pub fn set_clock_ahead(&self, ahead_ns: i64) {
        self.ahead_ns.set(ahead_ns);
    }

    /// Pauses all of the machine's tasks until [`thaw`](Self::thaw), like SIGSTOP.
    pub fn freeze(&self) {
        self.frozen.borrow_mut().get_or_insert_default();
    }

    pub fn thaw(&self) {
        self.frozen.take().into_iter().flatten().for_each(Waker::wake);
    }

    /// Wraps `work` so that it is paused while the machine is frozen.
    pub fn freezable<F: Future + Unpin>(&self, mut work: F) -> impl Future<Output = F::Output> + use<F> {
        let frozen = Rc::clone(&self.frozen);
        poll_fn(move |cx| {
            if let Some(waiting) = &mut *frozen.borrow_mut() {
                waiting.push(cx.waker().clone());
                return Poll::Pending;
            }
            Pin::new(&mut work).poll(cx)
        })
    }
}

impl RuntimeBackend for SimMachine {
    fn spawn(&self, _: Priority, task: LocalFuture<()>) {
        self.simulation.spawn_on_machine(self.id, Box::pin(self.freezable(task)));
    }

    fn sleep(&self, time: Duration) -> LocalFuture<()> {
        self.simulation.sleep(time)
    }

    fn wall_ns(&self) -> i64 {
        self.simulation.wall_ns() + self.ahead_ns.get()
    }

    fn monotonic_ns(&self) -> u64 {
        self.simulation.now_ns()
    }

    fn uptime(&self) -> Option<Uptime> {
        self.simulation.0.boot_id.get().map(|boot_id| Uptime { boot_id, ns: self.simulation.now_ns() })
    }

    fn random(&self) -> u64 {
        self.simulation.random()
    }

    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs several sleeping tasks and returns the order and times at which they woke.
    fn trace(seed: u64) -> Vec<(u64, u64)> {
        let simulation = Simulation::new(seed);
        let runtime = simulation.runtime();
        simulation.block_on(async move {
            let (sender, receiver) = flume::unbounded();
            for task in 0..5u64 {
                let (sender, runtime) = (sender.clone(), runtime.clone());
                let sleeper = runtime.clone();
                runtime.spawn(Priority::Query, async move {
                    for round in 0..4 {
                        sleeper.sleep(Duration::from_millis(round * 10)).await;
                        let _ = sender.send_async((task, sleeper.monotonic_ms())).await;
                    }
                });
            }
            drop(sender);
            let mut wakeups = Vec::new();
            while let Ok(wakeup) = receiver.recv_async().await {
                wakeups.push(wakeup);
            }
            wakeups
        })
    }

    #[test]
    fn seed_determines_task_order_and_time_is_virtual() {
        assert_eq!(trace(7), trace(7));
        assert!((0..20).any(|seed| trace(seed) != trace(7)), "the task order does not depend on the seed");
        let last = trace(3).last().copied().unwrap();
        assert_eq!(last.1, 60, "virtual time did not advance to the last timer");
    }

    #[test]
    fn killing_a_machine_drops_only_its_tasks() {
        struct SpawnsOnDrop(Runtime, Rc<Cell<u32>>);
        impl Drop for SpawnsOnDrop {
            fn drop(&mut self) {
                let count = Rc::clone(&self.1);
                self.0.spawn(Priority::Control, async move { count.set(count.get() + 100) });
                self.1.set(self.1.get() + 1);
            }
        }
        let simulation = Simulation::new(1);
        let (machine, runtime, count) =
            (simulation.add_machine(), simulation.runtime(), Rc::new(Cell::new(0)));
        simulation.block_on(async move {
            for runtime in [machine.runtime(), runtime.clone()] {
                let guard = SpawnsOnDrop(runtime.clone(), Rc::clone(&count));
                let sleeping = runtime.clone();
                runtime.spawn(Priority::Query, async move {
                    sleeping.sleep(Duration::from_secs(1)).await;
                    drop(guard);
                });
            }
            runtime.sleep(Duration::from_millis(1)).await;
            machine.kill();
            assert_eq!(count.get(), 1, "the task is dropped and cannot spawn another");
            runtime.sleep(Duration::from_secs(2)).await;
            assert_eq!(count.get(), 102);
        });
    }

    #[test]
    fn timeout_cancels_a_slow_future() {
        let simulation = Simulation::new(1);
        let runtime = simulation.runtime();
        simulation.block_on(async move {
            let never = std::future::pending::<()>();
            assert_eq!(runtime.timeout(Duration::from_secs(5), never).await, None);
            assert_eq!(runtime.monotonic_ms(), 5000);
            let other = runtime.clone();
            let task = runtime.run(Priority::Background, async move {
                other.sleep(Duration::from_secs(1)).await;
                42
            });
            assert_eq!(task.await, Some(42));
        });
    }
}
