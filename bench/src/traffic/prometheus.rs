//! Remote write from a Prometheus that scrapes a Kubernetes cluster.
//!
//! A node has 1,000 series: those of its node exporter, and for each pod, those of cAdvisor and of the
//! application. Every sample carries all of its labels. A replaced pod has new labels, and so new series.

use std::collections::BTreeMap;
use std::ops::Range;

use super::generator::{Generator, MILLISECOND_NS, Request, SHARED_CONNECTIONS};
use super::signal::{Group, Shape, Signal, ZERO, metrics};
use crate::workload::Random;

pub const INTERVAL_SECONDS: i64 = 15;

/// Prometheus's default `max_samples_per_send`.
pub const SAMPLES_PER_REQUEST: usize = 2_000;

const PODS_PER_NODE: usize = 14;
const APPLICATIONS: usize = 60;
const NAMESPACES: usize = 15;
const CPUS_PER_NODE: usize = 16;

/// The probability that a pod is replaced before a scrape. A pod lives for about two hours.
const CHURN: f64 = 0.002;

/// Prometheus aligns a scrape's timestamp to its schedule, unless the scrape is late.
const LATE_SCRAPE_SHARE: f64 = 0.03;
const DELAY_MS_MAX: u64 = 50;

/// Metrics with a common prefix. Each has a series for each value of the label, if there is a label.
struct Family {
    prefix: &'static str,
    label: Option<(&'static str, &'static str)>,
    groups: &'static [Group],
}

/// The modes of `node_cpu_seconds_total`, which has a series for each CPU and mode.
const CPU_MODES: [Group; 5] = [
    ("idle", Shape::counter(900.0).decimals(2)),
    ("user", Shape::counter(200.0).decimals(2)),
    ("system", Shape::counter(50.0).decimals(2)),
    ("iowait softirq", Shape::counter(2.0).decimals(2).activity(0.6)),
    ("irq nice steal", ZERO),
];

const NODE_EXPORTER: [Family; 6] = [
    Family {
        prefix: "node_",
        label: None,
        groups: &[
            ("context_switches_total intr_total", Shape::counter(90_000.0)),
            ("forks_total netstat_Tcp_ActiveOpens netstat_Tcp_PassiveOpens", Shape::counter(40.0)),
            ("netstat_Tcp_InSegs netstat_Tcp_OutSegs vmstat_pgfault", Shape::counter(20_000.0)),
            ("load1 load5 load15", Shape::gauge(300.0, 12.0).decimals(2)),
            ("filefd_allocated nf_conntrack_entries sockstat_TCP_inuse", Shape::gauge(3_000.0, 25.0)),
            ("pressure_cpu_waiting_seconds_total", Shape::counter(400_000.0).decimals(6)),
            ("boot_time_seconds", Shape::constant(1_450_000_000.0)),
            ("netstat_Tcp_InErrs vmstat_oom_kill", ZERO),
        ],
    },
    Family {
        prefix: "node_memory_",
        label: None,
        groups: &[
            ("Active_bytes Cached_bytes MemAvailable_bytes MemFree_bytes", Shape::gauge(3e6, 900.0).pages()),
            ("Buffers_bytes Dirty_bytes Mapped_bytes Slab_bytes", Shape::gauge(6e4, 30.0).pages()),
            ("MemTotal_bytes CommitLimit_bytes", Shape::constant(16_430_113.0).pages()),
            ("Bounce_bytes HugePages_Total SwapFree_bytes SwapTotal_bytes Writeback_bytes", ZERO),
        ],
    },
    Family {
        prefix: "node_disk_",
        label: Some(("device", "nvme0n1 nvme1n1")),
        groups: &[
            ("read_bytes_total written_bytes_total", Shape::counter(300.0).pages().activity(0.7)),
            ("reads_completed_total writes_completed_total", Shape::counter(90.0).activity(0.7)),
            ("io_time_seconds_total write_time_seconds_total", Shape::counter(120.0).decimals(3)),
            ("io_now discards_completed_total", ZERO),
        ],
    },
    Family {
        prefix: "node_filesystem_",
        label: Some(("mountpoint", "/ /boot/efi /run /var/lib/containerd /var/lib/kubelet")),
        groups: &[
            ("avail_bytes free_bytes", Shape::gauge(2e7, 40.0).pages().activity(0.4)),
            ("files_free", Shape::gauge(6e6, 3.0).activity(0.1)),
            ("files size_bytes", Shape::constant(52_403_200.0)),
            ("device_error readonly", ZERO),
        ],
    },
    Family {
        prefix: "node_network_",
        label: Some(("device", "cni0 eth0 flannel.1 lo")),
        groups: &[
            ("receive_bytes_total transmit_bytes_total", Shape::counter(2e6)),
            ("receive_packets_total transmit_packets_total", Shape::counter(4_000.0)),
            ("carrier up", Shape::constant(1.0)),
            ("mtu_bytes", Shape::constant(1_500.0)),
            ("receive_drop_total receive_errs_total receive_fifo_total receive_frame_total", ZERO),
            ("transmit_colls_total transmit_drop_total transmit_errs_total transmit_fifo_total", ZERO),
        ],
    },
    Family {
        prefix: "node_scrape_collector_",
        label: Some((
            "collector",
            "conntrack cpu diskstats filefd filesystem loadavg meminfo netclass netdev netstat pressure \
             sockstat stat vmstat",
        )),
        groups: &[
            ("duration_seconds", Shape::noise(250_000.0).decimals(9)),
            ("success", Shape::constant(1.0)),
        ],
    },
];

const CADVISOR: [Family; 2] = [
    Family {
        prefix: "container_",
        label: None,
        groups: &[
            ("cpu_usage_seconds_total", Shape::counter(400_000.0).decimals(6)),
            ("cpu_system_seconds_total cpu_user_seconds_total", Shape::counter(20.0).decimals(2)),
            ("cpu_cfs_periods_total", Shape::counter(80.0)),
            ("cpu_cfs_throttled_periods_total", Shape::counter(2.0).activity(0.1)),
            ("memory_rss memory_usage_bytes memory_working_set_bytes", Shape::gauge(5e4, 40.0).pages()),
            ("memory_cache memory_mapped_file", Shape::gauge(8_000.0, 5.0).pages().activity(0.1)),
            ("fs_writes_bytes_total", Shape::counter(8.0).pages().activity(0.2)),
            ("file_descriptors sockets threads", Shape::gauge(40.0, 1.0).activity(0.15)),
            ("spec_cpu_period spec_cpu_quota", Shape::constant(100_000.0)),
            ("spec_memory_limit_bytes", Shape::constant(131_072.0).pages()),
            ("fs_reads_bytes_total memory_failcnt memory_swap oom_events_total", ZERO),
        ],
    },
    Family {
        prefix: "container_network_",
        label: Some(("interface", "eth0")),
        groups: &[
            ("receive_bytes_total transmit_bytes_total", Shape::counter(90_000.0)),
            ("receive_packets_total transmit_packets_total", Shape::counter(250.0)),
            ("receive_errors_total receive_packets_dropped_total", ZERO),
            ("transmit_errors_total transmit_packets_dropped_total", ZERO),
        ],
    },
];

const APPLICATION: [Family; 3] = [
    Family {
        prefix: "http_request_duration_seconds_",
        label: Some(("le", "0.005 0.01 0.025 0.05 0.1 0.25 0.5 1 2.5 +Inf")),
        groups: &[("bucket", Shape::counter(30.0).activity(0.8))],
    },
    Family {
        prefix: "http_",
        label: Some(("code", "200 404 500")),
        groups: &[("requests_total", Shape::counter(15.0).activity(0.5))],
    },
    Family {
        prefix: "",
        label: None,
        groups: &[
            ("http_request_duration_seconds_sum", Shape::counter(2e9).decimals(9)),
            ("http_request_duration_seconds_count", Shape::counter(40.0)),
            ("process_cpu_seconds_total", Shape::counter(35.0).decimals(2)),
            ("go_memstats_alloc_bytes", Shape::noise(3e7)),
            ("go_goroutines", Shape::gauge(80.0, 2.0).activity(0.4)),
            ("process_resident_memory_bytes", Shape::gauge(4e4, 30.0).pages().activity(0.5)),
            ("scrape_duration_seconds", Shape::noise(4e6).decimals(9)),
            ("up", Shape::constant(1.0)),
        ],
    },
];

pub fn node_name(node: usize) -> String {
    format!("ip-{}.us-east-2.compute.internal", node_address(node).replace('.', "-"))
}

pub fn node_address(node: usize) -> String {
    format!("10.{}.{}.{}", node / 25_000, node / 100 % 250, 100 + node % 100)
}

/// Returns the name of an application's containers, with which the names of its pods start.
pub fn application_name(application: usize) -> String {
    let products = ["billing", "catalog", "checkout", "identity", "inventory", "notifications"];
    format!("{}-service-{application}", products[application % products.len()])
}

pub fn namespace(application: usize) -> String {
    format!("production-{}", application % NAMESPACES)
}

type Label = (&'static str, String);

struct Series {
    /// The label fields of a `prometheus.TimeSeries` message.
    labels: Vec<u8>,
    /// The queue that sends it. Prometheus chooses one by hash.
    connection: usize,
    signal: Signal,
}

/// Series that are scraped together.
struct ScrapeTarget {
    /// The time of the scrape within the interval.
    offset_ms: u64,
    series: Vec<Series>,
}

impl ScrapeTarget {
    fn new(random: &mut Random) -> Self {
        Self { offset_ms: random.below(INTERVAL_SECONDS as u64 * 1_000 - DELAY_MS_MAX), series: Vec::new() }
    }

    fn add_families(&mut self, families: &[Family], labels: &[Label], random: &mut Random) {
        for family in families {
            let variants = match family.label {
                Some((key, values)) => values.split(' ').map(|value| vec![(key, value)]).collect(),
                None => vec![Vec::new()],
            };
            for (name, shape) in metrics(family.groups) {
                for own_labels in &variants {
                    self.add(&format!("{}{name}", family.prefix), own_labels, labels, shape, random);
                }
            }
        }
    }

    fn add(&mut self, name: &str, own: &[(&str, &str)], shared: &[Label], shape: Shape, random: &mut Random) {
        // The protocol requires sorted labels.
        let mut sorted = BTreeMap::from([
            ("__name__", name),
            ("cluster", "production-us-east-2"),
            ("prometheus", "observability/kube-prometheus"),
            ("prometheus_replica", "prometheus-kube-prometheus-0"),
        ]);
        sorted.extend(own.iter().copied());
        sorted.extend(shared.iter().map(|(key, value)| (*key, value.as_str())));
        let (mut labels, mut label) = (Vec::new(), Vec::new());
        for (key, value) in sorted {
            label.clear();
            put_field(&mut label, 1, &[key.as_bytes()]);
            put_field(&mut label, 2, &[value.as_bytes()]);
            put_field(&mut labels, 1, &[&label]);
        }
        let connection = random.below(SHARED_CONNECTIONS as u64) as usize;
        self.series.push(Series { labels, connection, signal: Signal::new(shape, random) });
    }
}

fn node_exporter(node: usize, random: &mut Random) -> ScrapeTarget {
    let labels = vec![
        ("container", "node-exporter".to_owned()),
        ("endpoint", "metrics".to_owned()),
        ("instance", format!("{}:9100", node_address(node))),
        ("job", "node-exporter".to_owned()),
        ("namespace", "observability".to_owned()),
        ("pod", format!("prometheus-node-exporter-{}", random.hex(5))),
        ("service", "prometheus-node-exporter".to_owned()),
    ];
    let mut target = ScrapeTarget::new(random);
    for cpu in (0..CPUS_PER_NODE).map(|cpu| cpu.to_string()) {
        for (mode, shape) in metrics(&CPU_MODES) {
            target.add("node_cpu_seconds_total", &[("cpu", &cpu), ("mode", mode)], &labels, shape, random);
        }
    }
    target.add_families(&NODE_EXPORTER, &labels, random);
    target
}

/// Returns a new pod for one of the cluster's places for pods, which fixes its node and application.
fn pod(place: usize, random: &mut Random) -> ScrapeTarget {
    let (node, application) = (place / PODS_PER_NODE, place % APPLICATIONS);
    let (name, container_id) = (application_name(application), random.hex(64));
    let replica_set = Random(application as u64).hex(10);
    let pod_id = [8, 4, 4, 4, 12].map(|digits| random.hex(digits)).join("_");
    let cgroup = format!(
        "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod{pod_id}.slice/\
         cri-containerd-{container_id}.scope"
    );
    let shared = vec![
        ("container", name.clone()),
        ("namespace", namespace(application)),
        ("pod", format!("{name}-{replica_set}-{}", random.hex(5))),
    ];
    let mut cadvisor = vec![
        ("endpoint", "https-metrics".to_owned()),
        ("id", cgroup),
        ("image", format!("registry.example.com/platform/{name}:2.{application}.0")),
        ("instance", format!("{}:10250", node_address(node))),
        ("job", "kubelet".to_owned()),
        ("metrics_path", "/metrics/cadvisor".to_owned()),
        ("name", container_id),
        ("node", node_name(node)),
        ("service", "kube-prometheus-kubelet".to_owned()),
    ];
    let mut own = vec![
        ("endpoint", "http".to_owned()),
        ("instance", format!("100.{}.{}.{}:8080", 64 + node / 256, node % 256, 2 + random.below(250))),
        ("job", name.clone()),
        ("service", name),
    ];
    cadvisor.extend_from_slice(&shared);
    own.extend(shared);
    let mut target = ScrapeTarget::new(random);
    target.add_families(&CADVISOR, &cadvisor, random);
    target.add_families(&APPLICATION, &own, random);
    target
}

/// Returns a body with one sample of `metric` for each of these short-lived pods.
pub fn batch_jobs(metric: &str, jobs: Range<usize>, time_ns: i64) -> Vec<u8> {
    let random = &mut Random(0);
    let (mut target, mut queues) = (ScrapeTarget::new(random), Queues::default());
    for job in jobs {
        target.add(metric, &[("namespace", "batch"), ("pod", &format!("job-{job}"))], &[], ZERO, random);
    }
    for series in &target.series {
        queues.push(series, time_ns / MILLISECOND_NS, 1.0);
    }
    // Concatenated messages are one message with all of their series.
    queues.finish().into_iter().flat_map(|request| request.body).collect()
}

pub struct Cluster {
    random: Random,
    nodes: Vec<ScrapeTarget>,
    pods: Vec<ScrapeTarget>,
}

impl Cluster {
    pub fn new(nodes: usize, mut random: Random) -> Self {
        let pods = (0..nodes * PODS_PER_NODE).map(|place| pod(place, &mut random)).collect();
        let nodes = (0..nodes).map(|node| node_exporter(node, &mut random)).collect();
        Self { random, nodes, pods }
    }

    fn replace_some_pods(&mut self) {
        for (place, target) in self.pods.iter_mut().enumerate() {
            if self.random.chance(CHURN) {
                *target = pod(place, &mut self.random);
                target.series.iter_mut().for_each(|series| series.signal.restart());
            }
        }
    }
}

impl Generator for Cluster {
    fn samples_per_cycle(&self) -> u64 {
        self.nodes.iter().chain(&self.pods).map(|target| target.series.len() as u64).sum()
    }

    fn next_cycle(&mut self, start_ns: i64) -> Vec<Request> {
        let random = &mut self.random;
        let mut targets = Vec::from_iter(self.nodes.iter_mut().chain(&mut self.pods));
        targets.sort_by_key(|target| target.offset_ms);
        let mut queues = Queues::default();
        for target in targets {
            let delay_ms = if random.chance(LATE_SCRAPE_SHARE) { random.below(DELAY_MS_MAX) } else { 0 };
            let time_ms = start_ns / MILLISECOND_NS + (target.offset_ms + delay_ms) as i64;
            for series in &mut target.series {
                let value = series.signal.next(random);
                queues.push(series, time_ms, value);
            }
        }
        self.replace_some_pods();
        queues.finish()
    }
}

/// Collects samples into a `prometheus.WriteRequest` for each connection.
#[derive(Default)]
struct Queues {
    /// Each connection's unfinished body, and its number of samples.
    pending: [(Vec<u8>, usize); SHARED_CONNECTIONS],
    requests: Vec<Request>,
    sample: Vec<u8>,
}

impl Queues {
    fn push(&mut self, series: &Series, time_ms: i64, value: f64) {
        // Field 2 of the series, whose length is set below. Like Prometheus, it omits a value of zero.
        self.sample.clear();
        self.sample.extend([field_key(2, LENGTH_DELIMITED), 0]);
        if value != 0.0 {
            self.sample.push(field_key(1, FIXED_64));
            self.sample.extend(value.to_le_bytes());
        }
        self.sample.push(field_key(2, VARINT));
        put_varint(&mut self.sample, time_ms as u64);
        self.sample[1] = self.sample.len() as u8 - 2;

        let (body, samples) = &mut self.pending[series.connection];
        put_field(body, 1, &[&series.labels, &self.sample]);
        *samples += 1;
        if *samples == SAMPLES_PER_REQUEST {
            self.requests.push(Request { connection: series.connection, body: std::mem::take(body) });
            *samples = 0;
        }
    }

    fn finish(mut self) -> Vec<Request> {
        let rest = self.pending.into_iter().enumerate().filter(|(_, (_, samples))| *samples > 0);
        self.requests.extend(rest.map(|(connection, (body, _))| Request { connection, body }));
        self.requests
    }
}

// The wire types of Protocol Buffers.
const VARINT: u8 = 0;
const FIXED_64: u8 = 1;
const LENGTH_DELIMITED: u8 = 2;

fn field_key(number: u8, wire_type: u8) -> u8 {
    (number << 3) | wire_type
}

/// Appends a length-delimited field that consists of `parts`.
fn put_field(message: &mut Vec<u8>, number: u8, parts: &[&[u8]]) {
    message.push(field_key(number, LENGTH_DELIMITED));
    put_varint(message, parts.iter().map(|part| part.len() as u64).sum());
    parts.iter().for_each(|part| message.extend_from_slice(part));
}

fn put_varint(message: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        message.push(value as u8 | 0x80);
        value >>= 7;
    }
    message.push(value as u8);
}
