//! Forwards written points to subscriptions.
//!
//! Each core has one subscriber service for the writes that it receives. An ALL subscription has a queue per
//! destination, so that a slow destination does not delay the others. An ANY subscription has one queue,
//! whose entries go to the destinations in turn, with failover. Queues are bounded by request count and by
//! bytes. Writes never wait for a subscriber. [`sender`] empties a queue, [`schedule`] decides on retries and
//! order, and [`drops`] accounts for every point that is not delivered.
//!
//! That describes plain subscriptions. [`durable`] ones have their queues on disk.

mod destination;
mod drops;
pub(crate) mod durable;
mod names;
mod schedule;
mod sender;

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::data::RetentionPolicyId;
use tidemark_influxql::redact_url;
use tidemark_meta::{ClusterMeta, SubscriptionMode};
use tidemark_net::socket::Connector;
use tidemark_runtime::Priority;

use crate::cores::{Cores, CounterValues, TaggedStats};
use crate::write::subscription_tap::SubscriberQueue;
use crate::write::{WriteBackend, Writer};
use drops::{DropProblem, Drops};
use sender::{Sender, Target};

/// Limit on the bytes in one queue on one core.
const QUEUE_BYTES_MAX: u64 = 16 << 20;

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

impl Settings {
    /// Returns the limit on a queue's unsent writes, including those that it is sending.
    fn writes_max(&self) -> u64 {
        (self.queue_capacity.max(1) + self.concurrency.max(1)) as u64
    }
}

/// Identifies a queue: a whole ANY subscription, or one destination of an ALL subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
struct QueueKey {
    policy: RetentionPolicyId,
    name: String,
    mode: SubscriptionMode,
    urls: Vec<String>,
}

/// The queue of a current subscription. Dropping it lets its tasks end.
struct Queue {
    subscription: QueueKey,
    /// The sending end of the queue, into which the write path copies written points.
    tap: SubscriberQueue,
    sender: Rc<Sender>,
}

/// One core's subscription queues.
pub(crate) struct Subscriber {
    cores: Cores,
    writer: Rc<Writer<WriteBackend>>,
    settings: Settings,
    queues: RefCell<Vec<Queue>>,
    /// Includes those of dropped subscriptions, while they still have points.
    senders: RefCell<Vec<Weak<Sender>>>,
    problem: Rc<DropProblem>,
    create_failures: Cell<u64>,
}

impl Subscriber {
    pub(crate) fn new(cores: Cores, writer: Rc<Writer<WriteBackend>>, settings: Settings) -> Self {
        let (queues, senders, problem, create_failures) = Default::default();
        Self { cores, writer, settings, queues, senders, problem, create_failures }
    }

    /// Applies changes of the subscriptions. A queue keeps its points and statistics across a rename.
    pub(crate) fn sync_with_metadata(&self, meta: &ClusterMeta) {
        self.set_queues(required_queues(meta));
        for queue in self.queues.borrow().iter() {
            if let Some((database, policy)) = meta.policy_by_id(queue.subscription.policy) {
                let mut source = queue.sender.source.borrow_mut();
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
                Some(at) => previous.swap_remove(at),
                None => self.start(subscription),
            };
            queues.push(queue);
        }
        let share = self.settings.queued_bytes_max / queues.len().max(1) as u64;
        queues.iter().for_each(|queue| queue.sender.bytes_max.set(share.min(QUEUE_BYTES_MAX)));
        self.writer.taps.set_share(share);
        self.writer.taps.replace(queues.iter().map(|queue| queue.tap.clone()).collect());
    }

    fn start(&self, subscription: QueueKey) -> Queue {
        let (cores, name) = (&self.cores, &subscription.name);
        let targets = Vec::from_iter(subscription.urls.iter().map(|url| Target::new(url)));
        if let Some(error) = targets.iter().find_map(|target| target.destination.as_ref().err()) {
            tracing::warn!(name, error = error.to_string(), "failed to start subscription");
            self.create_failures.set(self.create_failures.get() + 1);
        }
        let (entrance, exit) = flume::unbounded();
        let drops = Rc::new(Drops::new(cores.clone(), name.clone(), None, Rc::clone(&self.problem)));
        let sender =
            Rc::new(Sender::new(cores.clone(), self.settings.clone(), name.clone(), targets, exit, drops));
        cores.runtime().spawn(Priority::Background, Rc::clone(&sender).run());
        let mut senders = self.senders.borrow_mut();
        senders.retain(|sender| sender.strong_count() > 0);
        senders.push(Rc::downgrade(&sender));
        let overflowing = Rc::clone(&sender);
        let tap = SubscriberQueue {
            policy: subscription.policy,
            sender: entrance,
            backlog: sender.backlog.clone(),
            writes_max: self.settings.writes_max(),
            bytes_max: QUEUE_BYTES_MAX,
            on_overflow: Rc::new(move |points| overflowing.record_overflow(points)),
        };
        Queue { subscription, tap, sender }
    }

    fn senders(&self) -> Vec<Rc<Sender>> {
        self.senders.borrow().iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn add_gauges(&self, counters: &mut CounterValues) {
        for sender in self.senders() {
            counters.subscription_queue_bytes_now += sender.backlog.bytes();
            counters.subscription_queues_retrying_now += u64::from(sender.is_retrying());
        }
    }

    /// Returns whether points are on their way to a destination that is accepting them.
    pub(crate) fn is_delivering(&self) -> bool {
        self.senders().iter().any(|sender| sender.is_delivering())
    }

    /// Logs the points that are lost when the process exits.
    pub(crate) fn report_unsent(&self) {
        for sender in self.senders() {
            sender.drops.log();
            if sender.backlog.points() > 0 {
                sender.drops.record(sender.backlog.points(), "the server is shutting down");
                sender.drops.log();
            }
        }
    }

    /// Returns statistics per destination, in InfluxDB's format.
    pub(crate) fn statistics(&self) -> Vec<TaggedStats> {
        let queues = self.queues.borrow();
        let mut statistics = vec![TaggedStats {
            name: "subscriber",
            tags: Vec::new(),
            values: vec![("createFailures", self.create_failures.get())],
        }];
        for Queue { subscription, sender, .. } in queues.iter() {
            let source = sender.source.borrow();
            for target in &sender.targets {
                statistics.push(TaggedStats {
                    name: "subscriber",
                    tags: vec![
                        ("database", source.database.clone()),
                        ("destination", target.url.clone()),
                        ("mode", mode_name(subscription.mode).to_owned()),
                        ("name", subscription.name.clone()),
                        ("retention_policy", source.retention_policy.clone()),
                    ],
                    values: vec![
                        ("pointsWritten", target.points_written.get()),
                        ("writeFailures", target.failures.get()),
                        ("pointsDropped", sender.drops.points()),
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
