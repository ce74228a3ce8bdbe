//! Receives the log of the simulated servers, and labels each line with the simulated time and the node.

use std::cell::{Cell, RefCell};
use std::fmt::{Debug, Write};
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use tidemark_runtime::sim::{SimMachine, Simulation};
use tidemark_runtime::{LocalFuture, Priority, Runtime, RuntimeBackend, Uptime};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    static SIMULATION: RefCell<Option<Simulation>> = const { RefCell::new(None) };
    /// The node whose task is being polled. `None` for a client's request and for parts of a startup.
    static NODE: Cell<Option<usize>> = const { Cell::new(None) };
    static DIFFERENCE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Receives this thread's log until the guard is dropped, and prints the lines up to `level`.
pub fn capture(simulation: &Simulation, level: Option<Level>) -> DefaultGuard {
    SIMULATION.set(Some(simulation.clone()));
    DIFFERENCE.set(None);
    tracing::subscriber::set_default(Log { level })
}

/// Like [`capture`], with the level in `TIDEMARK_CLUSTER_LOG`.
pub fn capture_as_configured(simulation: &Simulation) -> DefaultGuard {
    capture(simulation, configured_level())
}

pub fn configured_level() -> Option<Level> {
    std::env::var("TIDEMARK_CLUSTER_LOG").ok().map(|level| level.parse().expect("invalid log level"))
}

/// Returns the first line in which anti-entropy reported that replicas differ.
pub fn anti_entropy_difference() -> Option<String> {
    DIFFERENCE.take()
}

/// Returns a runtime on `machine` whose tasks log as `node`. Each power loss changes its boot id.
pub fn labeled_runtime(machine: &SimMachine, node: usize, power_losses: u64) -> Runtime {
    Runtime::new(Rc::new(Labeled { machine: machine.clone(), node, power_losses }))
}

struct Log {
    level: Option<Level>,
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= self.level.unwrap_or(Level::WARN).max(Level::WARN)
    }

    fn event(&self, event: &Event<'_>) {
        let (level, target) = (*event.metadata().level(), event.metadata().target());
        let now_ms = SIMULATION.with_borrow(|simulation| simulation.as_ref().map_or(0, Simulation::now_ns))
            / 1_000_000;
        let node = NODE.get().map_or("?".to_owned(), |node| (node + 1).to_string());
        let mut line = format!("{now_ms:>8} ms  node {node} {level}");
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        if self.level.is_some_and(|printed| level <= printed) {
            println!("{line}");
        }
        if level <= Level::WARN && target.contains("anti_entropy") && line.contains("differ") {
            DIFFERENCE.with_borrow_mut(|first| _ = first.get_or_insert(line));
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

struct Labeled {
    machine: SimMachine,
    node: usize,
    power_losses: u64,
}

impl RuntimeBackend for Labeled {
    fn spawn(&self, priority: Priority, mut task: LocalFuture<()>) {
        let node = self.node;
        let labeled = poll_fn(move |context| {
            let outer = NODE.replace(Some(node));
            let poll = task.as_mut().poll(context);
            NODE.set(outer);
            poll
        });
        self.machine.spawn(priority, Box::pin(labeled));
    }

    fn sleep(&self, time: Duration) -> LocalFuture<()> {
        self.machine.sleep(time)
    }

    fn wall_ns(&self) -> i64 {
        self.machine.wall_ns()
    }

    fn monotonic_ns(&self) -> u64 {
        self.machine.monotonic_ns()
    }

    fn uptime(&self) -> Option<Uptime> {
        self.machine.uptime().map(|it| Uptime { boot_id: it.boot_id + (self.power_losses << 32), ..it })
    }

    fn random(&self) -> u64 {
        self.machine.random()
    }

    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        self.machine.offload(work);
    }
}
