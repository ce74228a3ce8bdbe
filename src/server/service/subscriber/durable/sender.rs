//! Delivers one durable queue to its destination, with the requests that [`Delivery`] chooses.
//!
//! A request has consecutive lines that passed through the same clusters, because one header describes them.
//! The sender holds no chunk while it waits, so a failing destination takes no memory from the others.

use std::future::pending;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::disk::Disk;
use tidemark_meta::{ClusterMeta, SubscriptionId, WriteUrl};
use tidemark_runtime::PlainError;

use super::connection::{Connection, Endpoint};
use super::delivery::{Delivery, Outcome, Request, Step};
use super::queue::{Queue, Queued};
pub(super) use super::report::Report;
use super::report::Reporter;
use super::request_body::{Effort, gzip_lines, is_one_shard_group};
use super::response::interpret;
use crate::cores::Cores;
use crate::cores::outbox::Chunk;
use crate::service::subscriber::Settings;
use crate::service::subscriber::names::Names;
use crate::write::forward_path::ForwardPath;

/// While a sender keeps up, it reads its queue this often, so that small writes share a request.
const BATCHING_INTERVAL: Duration = Duration::from_millis(100);

/// Below this rate, the stronger compression takes at most about 5% of a core.
const SLOW_BYTES_PER_SECOND: f64 = 512e3;

/// Allows for the destination's disk, so that a small request does not make a fast link seem slow.
const RESPONSE_TIME: Duration = Duration::from_millis(50);

/// Limits the error that is shown and logged.
const ERROR_BYTES_MAX: usize = 200;

/// Sends the points of `queue` to the URL at index `destination` of subscription `id`, which it reads from
/// the metadata. Never returns. Drop the future to pause or stop it; that only causes repeats.
pub(super) async fn run<D: Disk>(
    cores: Cores,
    settings: Settings,
    queue: Rc<Queue<D>>,
    id: SubscriptionId,
    destination: usize,
    report: Rc<Report>,
) {
    let (view, mut reporter) = (cores.view(), Reporter::new(cores.clone(), report));
    loop {
        let current = find_endpoint(&view.current(), id, destination);
        let altered = async {
            while find_endpoint(&view.current(), id, destination) == current {
                let index = view.current().index;
                view.wait_for_index(index + 1).await;
            }
        };
        let sending = async {
            match &current {
                Some((names, Ok(endpoint))) => {
                    reporter.names = names.clone();
                    Sender::new(&cores, &settings, &queue, endpoint, &mut reporter).run().await;
                }
                Some((names, Err(error))) => {
                    reporter.names = names.clone();
                    reporter.retrying(error.to_string());
                }
                None => {}
            }
            pending().await
        };
        or(altered, sending).await;
    }
}

/// Returns the names of a subscription and one of its destinations, unless it has been dropped.
fn find_endpoint(
    meta: &ClusterMeta,
    id: SubscriptionId,
    destination: usize,
) -> Option<(Names, Result<Endpoint, PlainError>)> {
    let (database, policy, subscription) = meta.durable_subscriptions().find(|(_, _, it)| it.id == id)?;
    let endpoint = WriteUrl::parse(subscription.destinations.get(destination)?)
        .map(|url| Endpoint { target: url.target(&database.name, &policy.name), url });
    Some((Names::of_durable(meta, id, destination)?, endpoint))
}

/// How a request has ended.
struct Attempt {
    outcome: Outcome,
    elapsed: Duration,
    /// The response or the error. It may be long and hold secrets.
    description: String,
}

impl Attempt {
    fn unsent(error: impl ToString) -> Self {
        Self { outcome: Outcome::Unsent, elapsed: Duration::ZERO, description: error.to_string() }
    }
}

/// Sends to one URL.
struct Sender<'a, D: Disk> {
    cores: &'a Cores,
    queue: &'a Queue<D>,
    endpoint: &'a Endpoint,
    reporter: &'a mut Reporter,
    connection: Connection<'a>,
    delivery: Delivery,
    effort: Effort,
    /// Rejected lines that the queue has not counted yet, because it advances by whole chunks.
    uncounted_rejects: u64,
}

impl<'a, D: Disk> Sender<'a, D> {
    fn new(
        cores: &'a Cores,
        settings: &'a Settings,
        queue: &'a Queue<D>,
        endpoint: &'a Endpoint,
        reporter: &'a mut Reporter,
    ) -> Self {
        let connection = Connection::new(cores.runtime(), settings, endpoint);
        let delivery = Delivery::new(queue.position().points..queue.end().points, settings.timeout);
        let (effort, uncounted_rejects) = (Effort::Small, 0);
        Self { cores, queue, endpoint, reporter, connection, delivery, effort, uncounted_rejects }
    }

    async fn run(&mut self) {
        let (runtime, queue) = (self.cores.runtime(), self.queue);
        loop {
            queue.let_go();
            if queue.position() >= queue.end() {
                self.reporter.idle();
                queue.changed.until(|| queue.position() < queue.end()).await;
            }
            self.reporter.sending();
            let (started_ns, end) = (runtime.monotonic_ns(), queue.end());
            let wait = self.send_batch().await;
            queue.let_go();
            if !wait.is_zero() {
                runtime.sleep(wait).await;
            } else if queue.position() >= end {
                let elapsed = Duration::from_nanos(runtime.monotonic_ns() - started_ns);
                // What no longer fits in the queue's cache would have to be read from disk.
                let bytes_max = queue.position().bytes + queue.resources().cache_bytes() / 2;
                let has_filled = queue.changed.until(|| queue.end().bytes >= bytes_max);
                runtime.timeout(BATCHING_INTERVAL.saturating_sub(elapsed), has_filled).await;
            }
        }
    }

    /// Reads chunks, and sends them until it must wait. Returns for how long, or zero.
    async fn send_batch(&mut self) -> Duration {
        // Connecting comes first, so that an outage causes no reads from disk.
        if let Err(error) = self.connection.ensure_open().await {
            return self.back_off(&error.to_string());
        }
        let (batch, _memory) = match self.queue.read(self.delivery.read_bytes() as usize).await {
            Ok(read) => read,
            Err(error) => return self.back_off(&format!("failed to read the queue: {error}")),
        };
        for run in batch.chunk_by(|a, b| a.chunk.path == b.chunk.path) {
            let wait = self.send_run(run).await;
            if !wait.is_zero() {
                return wait;
            }
        }
        Duration::ZERO
    }

    /// Like [`send_batch`](Self::send_batch), for chunks with the same path.
    async fn send_run(&mut self, run: &[Queued]) -> Duration {
        let first = run[0].end.points.saturating_sub(run[0].chunk.points.into());
        let end = run[run.len() - 1].end.points;
        if !(first..run[0].end.points).contains(&self.delivery.next_line()) {
            // The queue has dropped the next line.
            self.delivery.seek(first);
            self.uncounted_rejects = 0;
        }
        if ForwardPath::from(run[0].chunk.path.clone()).is_full() {
            self.reporter.rejected("subscriptions forwarded the points through too many clusters");
            self.delivery.seek(end);
            self.advance(run, end - first);
        }
        let text_bytes: usize = run.iter().map(|queued| queued.chunk.text.text_bytes()).sum();
        let (line_bytes, mut refusal) = (text_bytes as u64 / (end - first).max(1), String::new());
        while self.delivery.next_line() < end {
            let request = self.delivery.plan(end, line_bytes);
            let attempt = match &request {
                Request::Lines { lines, .. } => {
                    self.send(run.iter().map(|it| &it.chunk), lines.start - first..lines.end - first).await
                }
                Request::Witness { is_too_large: true, .. } if self.later_lines() == 0 => {
                    self.send([&run[run.len() - 1].chunk].into_iter(), 0..0).await
                }
                Request::Witness { turn, .. } => self.send_witness(*turn, &refusal).await,
            };
            match self.delivery.record(&request, attempt.outcome, attempt.elapsed) {
                Step::Narrow => refusal = attempt.description,
                Step::Retry { after } => {
                    self.reporter.retrying(self.printable(&attempt.description));
                    return after;
                }
                Step::Passed { rejected, pause } => {
                    self.reporter.passed();
                    if rejected > 0 {
                        self.reporter.rejected(&self.printable(&attempt.description));
                    }
                    self.advance(run, rejected);
                    if !pause.is_zero() {
                        return pause;
                    }
                }
            }
        }
        Duration::ZERO
    }

    /// Returns the number of lines in the queue that follow the next line.
    fn later_lines(&self) -> u64 {
        self.queue.end().points.saturating_sub(self.delivery.next_line() + 1)
    }

    /// Sends a line of the newest chunk that follows the next line. Without one, the `refusal` stands.
    async fn send_witness(&mut self, turn: u64, refusal: &str) -> Attempt {
        let later_lines = self.later_lines();
        let Some(chunk) = self.queue.newest().filter(|chunk| later_lines > 0 && chunk.points > 0) else {
            return Attempt { outcome: Outcome::Refused { invalid: 0 }, ..Attempt::unsent(refusal) };
        };
        let points = u64::from(chunk.points);
        let line = points - 1 - turn % later_lines.min(points);
        self.send([&chunk].into_iter(), line..line + 1).await
    }

    /// Sends `lines`, counted from the start of `chunks`, which must not be empty.
    async fn send(&mut self, chunks: impl Iterator<Item = &Chunk> + Clone, lines: Range<u64>) -> Attempt {
        let path = ForwardPath::from(chunks.clone().next().map(|it| it.path.clone()).unwrap_or_default());
        let path = path.through(self.cores.view().current().cluster_id);
        let compressing = self.queue.resources().compressor_lock.lock().await;
        let body = match gzip_lines(chunks.clone(), lines.clone(), self.effort).await {
            Ok(body) => body,
            Err(error) => return Attempt::unsent(format!("failed to read the queue: {}", error.0)),
        };
        drop(compressing);
        if let Err(error) = self.connection.ensure_open().await {
            return Attempt::unsent(error);
        }
        let (bytes, started_ns) = (body.len(), self.cores.runtime().monotonic_ns());
        let response = self.connection.post(body, &path).await;
        let elapsed = Duration::from_nanos(self.cores.runtime().monotonic_ns() - started_ns);
        let is_slow = elapsed > RESPONSE_TIME + Duration::from_secs_f64(bytes as f64 / SLOW_BYTES_PER_SECOND);
        self.effort = if is_slow { Effort::Small } else { Effort::Fast };
        let (mut outcome, description) = match response {
            Ok(response) => interpret(&response),
            Err(error) => (Outcome::Lost, with_cause(&error)),
        };
        if let Outcome::PartialInShard { rejected } = outcome {
            // The lock limits the memory for inflated chunks.
            let _inflating = self.queue.resources().compressor_lock.lock().await;
            if is_one_shard_group(chunks, lines).await {
                outcome = Outcome::Delivered { rejected };
            }
        }
        Attempt { outcome, elapsed, description }
    }

    /// Removes the chunks of `run` whose lines have all been passed from the queue.
    fn advance(&mut self, run: &[Queued], rejected: u64) {
        self.uncounted_rejects += rejected;
        let passed = run.partition_point(|queued| queued.end.points <= self.delivery.next_line());
        if let Some(Queued { end, .. }) = run[..passed].last() {
            let counted = self.uncounted_rejects.min(end.points.saturating_sub(self.queue.position().points));
            self.uncounted_rejects -= counted;
            self.queue.advance(*end, counted);
        }
    }

    fn back_off(&mut self, error: &str) -> Duration {
        self.reporter.retrying(self.printable(error));
        self.delivery.record_unsent()
    }

    /// Returns the start of `text` on one line, without the URL's secrets.
    fn printable(&self, text: &str) -> String {
        let text = self.endpoint.url.redact(text);
        text[..text.floor_char_boundary(ERROR_BYTES_MAX)].replace(char::is_control, " ")
    }
}

/// The HTTP client's own message says only in which phase a connection has failed.
fn with_cause(error: &std::io::Error) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
