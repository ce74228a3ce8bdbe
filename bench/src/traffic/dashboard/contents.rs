//! The queries of each workload's dashboard, and the series that are created between them.
//!
//! Variables come before panels, as in Grafana. Every query has a result at any scale.

use std::ops::Range;

use super::query::Query;
use crate::traffic::generator::SECOND_NS;
use crate::traffic::workload::{Kind, Workload};
use crate::traffic::{graphite, iot, logs, prometheus, telegraf};

const POD_MEMORY: &str = "container_memory_working_set_bytes";

pub fn queries(kind: Kind) -> Vec<Query> {
    match kind {
        Kind::Prometheus => [kubernetes_variables(), kubernetes_panels()].into_iter().flatten().collect(),
        Kind::Telegraf => hosts(),
        Kind::Iot => devices(),
        Kind::Logs => events(),
        Kind::Graphite => paths(),
    }
}

/// Returns an uncompressed body that creates a series for each number, in the time range and, except for
/// Graphite, in a measurement of the queries. After the first such body, no result changes its size.
pub fn new_series(workload: &Workload, numbers: Range<usize>) -> Vec<u8> {
    let time_ns = (workload.time_range().end - 1) * SECOND_NS;
    let line: fn(usize) -> String = match workload.kind {
        Kind::Prometheus => return prometheus::batch_jobs(POD_MEMORY, numbers, time_ns),
        Kind::Telegraf => |n| format!("cpu,cpu=cpu{n},host=staging usage_idle=99,usage_user=1"),
        Kind::Iot => |n| format!("environment,device=new-{n},model=prototype,site=lab temperature=20"),
        Kind::Logs => |n| format!("requests,host=job-{n},level=info,service=jobs duration_ms=1"),
        Kind::Graphite => |n| format!("stats.timers.job-{n}.duration value=1"),
    };
    numbers.flat_map(|number| format!("{} {time_ns}\n", line(number)).into_bytes()).collect()
}

fn kubernetes_variables() -> Vec<Query> {
    let (application, namespace) = (prometheus::application_name(4), prometheus::namespace(4));
    vec![
        Query::new("List metrics", "SHOW MEASUREMENTS").label_values("__name__", ""),
        Query::new("List namespaces", "SHOW TAG VALUES WITH KEY = namespace").label_values("namespace", ""),
        Query::new(
            "List a namespace's pods",
            format!("SHOW TAG VALUES FROM {POD_MEMORY} WITH KEY = pod WHERE namespace =~ /^{namespace}$/"),
        )
        .label_values("pod", format!("{POD_MEMORY}{{namespace=~'{namespace}'}}")),
        Query::new(
            "List pods by regex",
            format!("SHOW TAG VALUES WITH KEY = pod WHERE pod =~ /^{application}-.*/"),
        )
        .label_values("pod", format!("{{pod=~'{application}-.*'}}")),
    ]
}

fn kubernetes_panels() -> Vec<Query> {
    let (application, cpu) = (prometheus::application_name(4), "node_cpu_seconds_total");
    let node = format!("instance='{}:9100'", prometheus::node_address(0));
    vec![
        Query::new(
            "CPU rate of one node",
            format!("SELECT rate(value) FROM {cpu} WHERE {node} AND $range GROUP BY time($step), mode"),
        )
        .graph(format!("sum(rate({cpu}{{{node}}}[$step])) by (mode)")),
        Query::new(
            "CPU rate by node",
            format!(
                "SELECT rate(value) FROM {cpu} WHERE mode != 'idle' AND $range GROUP BY time($step), instance"
            ),
        )
        .graph(format!("sum(rate({cpu}{{mode!='idle'}}[$step])) by (instance)")),
        Query::new(
            "Memory by namespace",
            format!("SELECT max(value) FROM {POD_MEMORY} WHERE $range GROUP BY time($step), namespace"),
        )
        .graph(format!("max(max_over_time({POD_MEMORY}[$step])) by (namespace)")),
        Query::new(
            "Memory of pods by regex",
            format!(
                "SELECT max(value) FROM {POD_MEMORY} WHERE pod =~ /^{application}-.*/ AND $range \
                 GROUP BY time($step), pod"
            ),
        )
        .graph(format!("max(max_over_time({POD_MEMORY}{{pod=~'{application}-.*'}}[$step])) by (pod)")),
    ]
}

fn hosts() -> Vec<Query> {
    // Grafana's expansion of a variable with several values.
    let selected = |count| Vec::from_iter((0..count).map(telegraf::host_name)).join("|").replace('.', r"\.");
    let (one, many) = (selected(1), selected(50));
    vec![
        Query::new("List hosts", "SHOW TAG VALUES WITH KEY = host").label_values("host", ""),
        Query::new("List hosts by regex", "SHOW TAG VALUES FROM system WITH KEY = host WHERE host =~ /ams/")
            .label_values("host", "system_load1{host=~'.*ams.*'}"),
        Query::new(
            "CPU of one host",
            format!(
                "SELECT mean(usage_user) FROM cpu WHERE host =~ /^{one}$/ AND $range \
                 GROUP BY time($step), cpu"
            ),
        )
        .graph(format!("avg(avg_over_time(cpu_usage_user{{host=~`{one}`}}[$step])) by (cpu)")),
        Query::new(
            "Memory of selected hosts",
            format!(
                "SELECT mean(used) FROM mem WHERE host =~ /({many})$/ AND $range GROUP BY time($step), host"
            ),
        )
        .graph(format!("avg(avg_over_time(mem_used{{host=~`{many}`}}[$step])) by (host)")),
        Query::new(
            "CPU by host",
            "SELECT mean(usage_idle) FROM cpu WHERE cpu = 'cpu-total' AND $range GROUP BY time($step), host",
        )
        .graph("avg(avg_over_time(cpu_usage_idle{cpu='cpu-total'}[$step])) by (host)"),
        Query::new(
            "Network rate by regex",
            "SELECT rate(bytes_recv) FROM net WHERE host =~ /ams/ AND $range GROUP BY time($step), host",
        )
        .graph("sum(rate(net_bytes_recv{host=~'.*ams.*'}[$step])) by (host)"),
    ]
}

fn devices() -> Vec<Query> {
    let (device, site) = (iot::device_name(0), iot::site_name(0));
    let (prefix, metric) = (&device[..3], "environment_temperature");
    let list = "SHOW TAG VALUES FROM environment WITH KEY";
    let select = |function| format!("SELECT {function}(temperature) FROM environment WHERE $range");
    vec![
        Query::new("List sites", format!("{list} = site")).label_values("site", ""),
        Query::new("List a site's devices", format!("{list} = device WHERE site = '{site}'"))
            .label_values("device", format!("{metric}{{site='{site}'}}")),
        Query::new("List devices by regex", format!("{list} = device WHERE device =~ /^{prefix}/"))
            .label_values("device", format!("{metric}{{device=~'{prefix}.*'}}")),
        Query::new("One device", format!("{} AND device = '{device}' GROUP BY time($step)", select("mean")))
            .graph(format!("avg_over_time({metric}{{device='{device}'}}[$step])")),
        Query::new(
            "A site's devices",
            format!("{} AND site = '{site}' GROUP BY time($step), device", select("last")),
        )
        .graph(format!("max(last_over_time({metric}{{site='{site}'}}[$step])) by (device)")),
        Query::new("Maximum by model", format!("{} GROUP BY time($step), model", select("max")))
            .graph(format!("max(max_over_time({metric}[$step])) by (model)")),
    ]
}

fn events() -> Vec<Query> {
    let service = format!("service =~ /^{}$/", logs::SERVICES[0]);
    let from = "FROM requests WHERE $range";
    vec![
        Query::new("List services", "SHOW TAG VALUES FROM requests WITH KEY = service"),
        Query::new(
            "List a service's hosts",
            format!("SHOW TAG VALUES FROM requests WITH KEY = host WHERE {service}"),
        ),
        Query::new(
            "Newest 100 events",
            format!("SELECT * {from} AND {service} ORDER BY time DESC LIMIT 100"),
        ),
        Query::new("Events by level", format!("SELECT count(message) {from} GROUP BY time($step), level")),
        Query::new(
            "Search of messages",
            format!(
                "SELECT count(message) {from} AND message =~ /cache miss/ GROUP BY time($step) fill(none)"
            ),
        ),
        Query::new(
            "Latency by service",
            format!("SELECT percentile(duration_ms, 99) {from} GROUP BY time($step), service"),
        ),
        Query::new("Distinct clients", format!("SELECT count(distinct(client)) {from}")),
    ]
}

fn paths() -> Vec<Query> {
    let [host, other] = [0, 1].map(graphite::host_name);
    let list = "SHOW MEASUREMENTS WITH MEASUREMENT =~";
    let graph = |source: &str| format!("SELECT mean(value) FROM {source} WHERE $range GROUP BY time($step)");
    vec![
        Query::new("List the first 100 paths", "SHOW MEASUREMENTS LIMIT 100"),
        Query::new("Search in the query editor", format!("{list} /(?i)route_17/ LIMIT 100")),
        Query::new("List a host's paths", format!(r"{list} /^stats\.timers\.{host}\./")),
        Query::new("List a path of every host", format!(r"{list} /\.route_0\.mean$/")),
        Query::new("One path", graph(&format!("\"stats.timers.{host}.http.route_0.mean\""))),
        Query::new("All paths of two hosts", graph(&format!(r"/^stats\.timers\.({host}|{other})\./"))),
        Query::new("A path of every host", graph(r"/^stats\.timers\.[^.]+\.http\.route_0\.upper_90$/")),
    ]
}
