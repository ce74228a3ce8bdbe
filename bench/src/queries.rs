//! The queries of the Time Series Benchmark Suite's cpu-only and devops sets, plus a few others, in InfluxQL
//! and, where an equivalent exists, in PromQL.

use clap::builder::PossibleValuesParser;

use crate::workload::{CPU_FIELDS, Random, Workload};

/// All query names, in execution order.
pub const NAMES: [&str; 15] = [
    "single-groupby-1-1-1",
    "single-groupby-1-8-1",
    "single-groupby-5-1-12",
    "cpu-max-all-1",
    "cpu-max-all-8",
    "double-groupby-1",
    "double-groupby-5",
    "double-groupby-all",
    "high-cpu-1",
    "high-cpu-all",
    "groupby-orderby-limit",
    "lastpoint",
    "scan-max",
    "mean-1-1-12",
    "max-all-hosts",
];

/// Returns a parser for query names that suggests the closest match for an unknown name.
pub fn names() -> PossibleValuesParser {
    PossibleValuesParser::new(NAMES)
}

const MINUTE: i64 = 60;
const HOUR: i64 = 3_600;

/// A query with randomly chosen hosts and time range.
pub struct Query {
    pub influxql: String,
    /// The PromQL range query, as (start, end, step, expression), with times in seconds. `None` if PromQL has
    /// no equivalent.
    pub promql: Option<(i64, i64, i64, String)>,
}

/// Generates the named query with random hosts and time range. Returns `None` for an unknown name.
pub fn generate(name: &str, workload: &Workload, random: &mut Random) -> Option<Query> {
    let generator = QueryGenerator { workload, random };
    Some(match name {
        "single-groupby-1-1-1" => generator.group_by_minute("max", 1, 1, HOUR),
        "single-groupby-1-8-1" => generator.group_by_minute("max", 1, 8, HOUR),
        "single-groupby-5-1-12" => generator.group_by_minute("max", 5, 1, 12 * HOUR),
        "mean-1-1-12" => generator.group_by_minute("mean", 1, 1, 12 * HOUR),
        "cpu-max-all-1" => generator.max_all(Some(1), 8 * HOUR),
        "cpu-max-all-8" => generator.max_all(Some(8), 8 * HOUR),
        "max-all-hosts" => generator.max_all(None, 12 * HOUR),
        "double-groupby-1" => generator.double_group_by(1),
        "double-groupby-5" => generator.double_group_by(5),
        "double-groupby-all" => generator.double_group_by(10),
        "high-cpu-1" => generator.high_cpu(true),
        "high-cpu-all" => generator.high_cpu(false),
        "groupby-orderby-limit" => generator.group_by_order_by_limit(),
        "lastpoint" => Query {
            influxql: "SELECT * FROM cpu GROUP BY \"hostname\" ORDER BY time DESC LIMIT 1".to_owned(),
            promql: None,
        },
        "scan-max" => {
            let (start, end) = (workload.start, workload.start + workload.span());
            Query {
                influxql: "SELECT max(usage_user), mean(usage_user), count(usage_user) FROM cpu".to_owned(),
                promql: Some((end, end, 1, format!("max(max_over_time(cpu_usage_user[{}s]))", end - start))),
            }
        }
        _ => return None,
    })
}

struct QueryGenerator<'a> {
    workload: &'a Workload,
    random: &'a mut Random,
}

impl QueryGenerator<'_> {
    /// Picks a random range of `length` seconds, or the whole span if that is shorter.
    fn range(&mut self, length: i64) -> (i64, i64) {
        let length = length.min(self.workload.span());
        let slack = (self.workload.span() - length).max(1) as u64;
        let start = self.workload.start + self.random.below(slack) as i64;
        (start, start + length)
    }

    fn hosts(&mut self, count: u32) -> Vec<String> {
        let mut hosts = Vec::new();
        while hosts.len() < count.min(self.workload.hosts) as usize {
            let host = format!("host_{}", self.random.below(u64::from(self.workload.hosts)));
            if !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        hosts
    }

    fn group_by_minute(mut self, function: &str, fields: usize, hosts: u32, length: i64) -> Query {
        let (start, end) = self.range(length);
        let hosts = self.hosts(hosts);
        Query {
            influxql: format!(
                "SELECT {} FROM cpu WHERE {} AND {} GROUP BY time(1m)",
                calls(function, fields),
                where_hosts(&hosts),
                where_time(start, end)
            ),
            promql: Some((
                start,
                end,
                MINUTE,
                format!(
                    "{function}({function}_over_time({}[1m])) by (__name__)",
                    prom_series(fields, Some(&hosts))
                )
                .replace("mean", "avg"),
            )),
        }
    }

    fn max_all(mut self, hosts: Option<u32>, length: i64) -> Query {
        let (start, end) = self.range(length);
        let hosts = hosts.map(|count| self.hosts(count));
        let condition = hosts.as_ref().map_or(String::new(), |hosts| format!("{} AND ", where_hosts(hosts)));
        Query {
            influxql: format!(
                "SELECT {} FROM cpu WHERE {condition}{} GROUP BY time(1h)",
                calls("max", 10),
                where_time(start, end)
            ),
            promql: Some((
                start,
                end,
                HOUR,
                format!("max(max_over_time({}[1h])) by (__name__)", prom_series(10, hosts.as_deref())),
            )),
        }
    }

    fn double_group_by(mut self, fields: usize) -> Query {
        let (start, end) = self.range(12 * HOUR);
        Query {
            influxql: format!(
                "SELECT {} FROM cpu WHERE {} GROUP BY time(1h), hostname",
                calls("mean", fields),
                where_time(start, end)
            ),
            promql: Some((
                start,
                end,
                HOUR,
                format!("avg(avg_over_time({}[1h])) by (__name__, hostname)", prom_series(fields, None)),
            )),
        }
    }

    fn high_cpu(mut self, one_host: bool) -> Query {
        let (start, end) = self.range(12 * HOUR);
        let condition =
            if one_host { format!(" AND {}", where_hosts(&self.hosts(1))) } else { String::new() };
        Query {
            influxql: format!(
                "SELECT * FROM cpu WHERE usage_user > 90.0 AND {}{condition}",
                where_time(start, end)
            ),
            promql: None,
        }
    }

    /// Has no `ORDER BY`, despite its name, because the InfluxDB version of this query in TSBS has none.
    fn group_by_order_by_limit(mut self) -> Query {
        let (_, end) = self.range(12 * HOUR);
        Query {
            influxql: format!(
                "SELECT max(usage_user) FROM cpu WHERE time >= {}s AND time < {end}s \
                 GROUP BY time(1m) LIMIT 5",
                self.workload.start
            ),
            promql: None,
        }
    }
}

/// Applies `function` to the first `fields` fields, as in `max(usage_user), max(usage_system)`.
fn calls(function: &str, fields: usize) -> String {
    CPU_FIELDS[..fields].iter().map(|field| format!("{function}({field})")).collect::<Vec<_>>().join(", ")
}

fn where_hosts(hosts: &[String]) -> String {
    let hosts: Vec<String> = hosts.iter().map(|host| format!("hostname = '{host}'")).collect();
    format!("({})", hosts.join(" OR "))
}

fn where_time(start: i64, end: i64) -> String {
    format!("time >= {start}s AND time < {end}s")
}

fn prom_series(fields: usize, hosts: Option<&[String]>) -> String {
    let names = CPU_FIELDS[..fields].iter().map(|field| format!("cpu_{field}")).collect::<Vec<_>>().join("|");
    let hosts = hosts.map_or(String::new(), |hosts| format!(",hostname=~\"{}\"", hosts.join("|")));
    format!("{{__name__=~\"{names}\"{hosts}}}")
}
