//! Forwards written points to subscriptions.
//!
//! Each core has one subscriber service for the writes that it receives. An ALL subscription has a queue per
//! destination, so that a slow destination does not delay the others. An ANY subscription has one queue,
//! whose entries go to the destinations in turn, with failover. Queues are bounded by request count and by
//! bytes. Writes never wait for a subscriber; points that do not fit are dropped and counted. Transient send
//! failures are retried a few times.

mod destination;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::model::RetentionPolicyId;
use tidemark_influxql::redact_url;
use tidemark_meta::{ClusterMeta, SubscriptionMode};
use tidemark_net::socket::Connector;
use tidemark_runtime::Priority;

use crate::cores::{Cores, TaggedStats};
use crate::write::subscription_tap::{Lines, SubscriberQueue};
use crate::write::{WriteBackend, Writer};
use destination::{Connection, Destination, SendOutcome};

/// Limit on the bytes in one queue on one core.
const QUEUE_BYTES_MAX: u64 = 16 << 20;

/// The maximum number of passes over all destinations before a request body is dropped.
const ROUNDS_MAX: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);

/// The `[subscriber]` configuration.
#[derive(Clone)]
pub(crate) struct Settings {
    pub timeout: Duration,
    /// Concurrent sends per queue on this core.
    pub concurrency: usize,
    /// Capacity of each queue on this core, in request bodies.
    pub queue_capacity: usize,
    /// The bytes that the queues of this core divide among themselves.
    pub queued_bytes_max: u64,
    pub connector: Rc<dyn Connector>,
    pub tls: Option<Arc<rustls::ClientConfig>>,
}

/// Identifies a queue: a whole ANY subscription, or one destination of an ALL subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
struct QueueKey {
    policy: RetentionPolicyId,
    name: String,
    mode: SubscriptionMode,
    urls: Vec<String>,
}

/// The latest names of a queue's database and retention policy. Queued points are sent with them, even after
/// the policy is dropped.
#[derive(Clone, Default)]
struct SourceName {
    database: String,
    retention_policy: String,
}

/// Send statistics for one destination.
#[derive(Default)]
struct DestinationStats {
    points: Cell<u64>,
    failures: Cell<u64>,
}

/// A subscription queue and its statistics.
struct Queue {
    subscription: QueueKey,
    source: Rc<RefCell<SourceName>>,
    /// The sending end of the queue, into which the write path copies written points.
    tap: SubscriberQueue,
    /// One entry per URL, in the order of `subscription.urls`.
    stats: Vec<Rc<DestinationStats>>,
}

/// One core's subscription queues.
pub(crate) struct Subscriber {
    cores: Cores,
    writer: Rc<Writer<WriteBackend>>,
    settings: Settings,
    queues: RefCell<Vec<Queue>>,
    create_failures: Cell<u64>,
}

impl Subscriber {
    pub(crate) fn new(cores: Cores, writer: Rc<Writer<WriteBackend>>, settings: Settings) -> Self {
        Self { cores, writer, settings, queues: RefCell::default(), create_failures: Cell::new(0) }
    }

    /// Applies changes of the subscriptions. A queue keeps its points and statistics across a rename.
    pub(crate) fn sync_with_metadata(&self, meta: &ClusterMeta) {
        self.set_queues(required_queues(meta));
        for queue in self.queues.borrow().iter() {
            if let Some((database, policy)) = meta.policy_by_id(queue.subscription.policy) {
                let mut source = queue.source.borrow_mut();
                source.database.clone_from(&database.name);
                source.retention_policy.clone_from(&policy.name);
            }
        }
    }

    /// Starts queues for new subscriptions and stops those of dropped ones.
    fn set_queues(&self, required: Vec<QueueKey>) {
        let mut queues = self.queues.borrow_mut();
        if queues.len() == required.len()
            && queues.iter().zip(&required).all(|(queue, subscription)| queue.subscription == *subscription)
        {
            return;
        }
        let mut previous = std::mem::take(&mut *queues);
        for subscription in required {
            let existing_index = previous.iter().position(|queue| queue.subscription == subscription);
            let queue = match existing_index {
                Some(at) => Some(previous.swap_remove(at)),
                None => self.start(subscription),
            };
            queues.extend(queue);
        }
        self.writer.taps.set_share(self.settings.queued_bytes_max / queues.len().max(1) as u64);
        self.writer.taps.replace(queues.iter().map(|queue| queue.tap.clone()).collect());
    }

    fn start(&self, subscription: QueueKey) -> Option<Queue> {
        let parsed: Result<Vec<_>, _> = subscription.urls.iter().map(|url| Destination::parse(url)).collect();
        let destinations = match parsed {
            Ok(destinations) if !destinations.is_empty() => destinations,
            other => {
                let error = other.err().unwrap_or_else(|| "no destination".to_owned());
                tracing::warn!(name = subscription.name, error, "failed to start subscription");
                self.create_failures.set(self.create_failures.get() + 1);
                return None;
            }
        };
        let (sender, receiver) = flume::bounded(self.settings.queue_capacity.max(1));
        let tap = SubscriberQueue {
            policy: subscription.policy,
            sender,
            queued_bytes: Rc::default(),
            bytes_max: QUEUE_BYTES_MAX,
            points_dropped: Rc::default(),
        };
        let stats: Vec<Rc<DestinationStats>> = destinations.iter().map(|_| Rc::default()).collect();
        let source = Rc::new(RefCell::new(SourceName::default()));
        let shared = Rc::new(QueueSender {
            cores: self.cores.clone(),
            settings: self.settings.clone(),
            subscription: subscription.clone(),
            source: Rc::clone(&source),
            destinations,
            stats: stats.clone(),
            queued_bytes: Rc::clone(&tap.queued_bytes),
            next_destination: Cell::new(0),
            is_failing: Cell::new(false),
        });
        for _ in 0..self.settings.concurrency.max(1) {
            let (shared, receiver) = (Rc::clone(&shared), receiver.clone());
            self.cores.runtime().spawn(Priority::Background, async move { shared.send_all(receiver).await });
        }
        Some(Queue { subscription, source, tap, stats })
    }

    /// Returns statistics per destination, in InfluxDB's format.
    pub(crate) fn statistics(&self) -> Vec<TaggedStats> {
        let queues = self.queues.borrow();
        let mut statistics = vec![TaggedStats {
            name: "subscriber",
            tags: Vec::new(),
            values: vec![("createFailures", self.create_failures.get())],
        }];
        for queue in queues.iter() {
            let (subscription, source) = (&queue.subscription, queue.source.borrow());
            for (url, stats) in subscription.urls.iter().zip(&queue.stats) {
                statistics.push(TaggedStats {
                    name: "subscriber",
                    tags: vec![
                        ("database", source.database.clone()),
                        ("destination", without_credentials(url)),
                        ("mode", mode_name(subscription.mode).to_owned()),
                        ("name", subscription.name.clone()),
                        ("retention_policy", source.retention_policy.clone()),
                    ],
                    values: vec![
                        ("pointsWritten", stats.points.get()),
                        ("writeFailures", stats.failures.get()),
                        ("pointsDropped", queue.tap.points_dropped.get()),
                    ],
                });
            }
        }
        statistics
    }
}

/// Returns the queues that the metadata requires.
fn required_queues(meta: &ClusterMeta) -> Vec<QueueKey> {
    let mut queues = Vec::new();
    for database in &meta.databases {
        for policy in &database.retention_policies {
            for info in &policy.subscriptions {
                let queue_for = |urls: &[String]| QueueKey {
                    policy: policy.id,
                    name: info.name.clone(),
                    mode: info.mode,
                    urls: urls.to_vec(),
                };
                match info.mode {
                    SubscriptionMode::All => queues.extend(info.destinations.chunks(1).map(queue_for)),
                    SubscriptionMode::Any => queues.push(queue_for(&info.destinations)),
                }
            }
        }
    }
    queues
}

fn mode_name(mode: SubscriptionMode) -> &'static str {
    match mode {
        SubscriptionMode::All => "ALL",
        SubscriptionMode::Any => "ANY",
    }
}

/// Removes the credentials from a URL, for display.
fn without_credentials(url: &str) -> String {
    let url = redact_url(url);
    match url.split_once("://") {
        Some((scheme, rest)) => {
            let end = rest.find('/').unwrap_or(rest.len());
            let at = rest[..end].rfind('@').map_or(0, |at| at + 1);
            format!("{scheme}://{}", &rest[at..])
        }
        None => url,
    }
}

/// State shared by the sender tasks of one queue.
struct QueueSender {
    cores: Cores,
    settings: Settings,
    subscription: QueueKey,
    source: Rc<RefCell<SourceName>>,
    destinations: Vec<Destination>,
    stats: Vec<Rc<DestinationStats>>,
    queued_bytes: Rc<Cell<u64>>,
    /// The next destination in round-robin order.
    next_destination: Cell<usize>,
    /// Whether the last send failed. Only changes of this state are logged.
    is_failing: Cell<bool>,
}

impl QueueSender {
    async fn send_all(&self, queue: flume::Receiver<Lines>) {
        let mut connections: Vec<Option<Connection>> = self.destinations.iter().map(|_| None).collect();
        while let Ok(lines) = queue.recv_async().await {
            self.send(&lines, &mut connections).await;
            self.queued_bytes.set(self.queued_bytes.get() - lines.bytes.len() as u64);
        }
    }

    /// Sends to the next destination in round-robin order, and fails over to the others.
    async fn send(&self, lines: &Lines, connections: &mut [Option<Connection>]) {
        let first = self.next_destination.get() % self.destinations.len();
        self.next_destination.set(first + 1);
        let mut backoff = INITIAL_BACKOFF;
        for round in 0..ROUNDS_MAX {
            if round > 0 {
                self.cores.runtime().sleep(backoff).await;
                backoff *= 2;
            }
            for offset in 0..self.destinations.len() {
                let destination_index = (first + offset) % self.destinations.len();
                match self.try_send(destination_index, lines, &mut connections[destination_index]).await {
                    SendOutcome::Sent => {
                        let stats = &self.stats[destination_index];
                        stats.points.set(stats.points.get() + lines.points);
                        self.log_transition(None);
                        return;
                    }
                    SendOutcome::TransientFailure(error) => {
                        connections[destination_index] = None;
                        self.record_failure(destination_index, &error);
                    }
                    SendOutcome::PermanentFailure(error) => {
                        connections[destination_index] = None;
                        self.record_failure(destination_index, &error);
                        return;
                    }
                }
            }
        }
    }

    async fn try_send(
        &self,
        destination_index: usize,
        lines: &Lines,
        connection: &mut Option<Connection>,
    ) -> SendOutcome {
        let (runtime, destination) = (self.cores.runtime(), &self.destinations[destination_index]);
        let path = lines.path.through(self.cores.view().current().cluster_id);
        let SourceName { database, retention_policy } = self.source.borrow().clone();
        let sending = async {
            // The server may have closed an idle connection, so reconnect once without counting a failure.
            if let Some(open_connection) = connection {
                let sent =
                    destination.send(open_connection, &database, &retention_policy, &lines.bytes, &path);
                if let outcome @ (SendOutcome::Sent | SendOutcome::PermanentFailure(_)) = sent.await {
                    return outcome;
                }
                *connection = None;
            }
            let open_connection =
                match destination.connect(runtime, &*self.settings.connector, &self.settings.tls).await {
                    Ok(open_connection) => connection.insert(open_connection),
                    Err(error) => return SendOutcome::TransientFailure(error.to_string()),
                };
            destination.send(open_connection, &database, &retention_policy, &lines.bytes, &path).await
        };
        let sent = runtime.timeout(self.settings.timeout, sending).await;
        sent.unwrap_or_else(|| {
            SendOutcome::TransientFailure("timed out sending to the destination".to_owned())
        })
    }

    fn record_failure(&self, destination_index: usize, error: &str) {
        let stats = &self.stats[destination_index];
        stats.failures.set(stats.failures.get() + 1);
        self.log_transition(Some((destination_index, error)));
    }

    /// Logs when sending starts to fail or recovers. `failure` is the destination's index and the error, or
    /// `None` after a successful send.
    fn log_transition(&self, failure: Option<(usize, &str)>) {
        let was_failing = self.is_failing.replace(failure.is_some());
        let name = &self.subscription.name;
        match failure {
            Some((destination_index, error)) if !was_failing => {
                let destination = without_credentials(&self.subscription.urls[destination_index]);
                tracing::warn!(name, destination, error, "failed to send points to subscriber");
            }
            None if was_failing => tracing::info!(name, "subscriber is accepting points again"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tidemark_meta::Command;
    use tidemark_meta::apply::apply;

    use super::*;

    #[test]
    fn all_mode_queues_per_destination_and_any_mode_shares() {
        let mut meta = ClusterMeta::default();
        let create = |name: &str, mode| Command::CreateSubscription {
            database: "db".into(),
            retention_policy: "autogen".into(),
            name: name.into(),
            mode,
            destinations: vec!["http://a:1".into(), "udp://b:2".into()],
        };
        let database = Command::CreateDatabase { name: "db".into(), spec: None, autocreate: true };
        for command in [database, create("one", SubscriptionMode::All), create("two", SubscriptionMode::Any)]
        {
            apply(&mut meta, &command).expect("failed to apply the command");
        }
        let queues: Vec<_> =
            required_queues(&meta).into_iter().map(|queue| (queue.name, queue.urls.len())).collect();
        assert_eq!(queues, [("one".to_owned(), 1), ("one".to_owned(), 1), ("two".to_owned(), 2)]);
    }

    #[test]
    fn passwords_in_urls_are_not_shown() {
        assert_eq!(without_credentials("http://me:secret@h:1/x@y"), "http://h:1/x@y");
        assert_eq!(without_credentials("udp://h:1"), "udp://h:1");
    }
}
