//! The `[monitor]` service, which periodically writes the server's statistics to a database, as InfluxDB
//! does.

use std::rc::Rc;
use std::time::Duration;

use tidemark_config::Config;
use tidemark_line_protocol::{Precision, format};
use tidemark_meta::{Command, RetentionPolicySpec};
use tidemark_model::Value;
use tidemark_runtime::PlainError;

use crate::cores::Cores;
use crate::stats::{self, Statistic};
use crate::write::{Consistency, WriteBackend, WriteRequest, Writer};

/// The retention policy for statistics, which retains them for one week.
const POLICY: &str = "monitor";
const POLICY_DURATION_NS: i64 = 168 * 3_600_000_000_000;

/// Stores statistics periodically until the core shuts down.
pub(crate) async fn run(cores: Cores, writer: Rc<Writer<WriteBackend>>, config: Rc<Config>) {
    let interval = config.monitor.store_interval.std().max(Duration::from_secs(1));
    let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    loop {
        cores.runtime().sleep(interval).await;
        if cores.refuse_if_draining().is_ok()
            && let Err(error) = store(&cores, &writer, &config, hostname.trim(), interval).await
        {
            tracing::warn!(error = error.to_string(), "failed to store statistics");
        }
    }
}

async fn store(
    cores: &Cores,
    writer: &Writer<WriteBackend>,
    config: &Config,
    hostname: &str,
    interval: Duration,
) -> Result<(), PlainError> {
    let database = &config.monitor.store_database;
    if cores.view().current().database(database).is_none() {
        let spec = RetentionPolicySpec {
            name: POLICY.to_owned(),
            duration: Some(POLICY_DURATION_NS),
            replica_n: Some(1),
            shard_group_duration: None,
        };
        let create = Command::CreateDatabase { name: database.clone(), spec: Some(spec), autocreate: true };
        cores.propose(create).await.map_err(PlainError::new)?;
    }
    let now = cores.runtime().wall_ns();
    let mut statistics = stats::statistics(&stats::collect_core_stats(cores).await, config);
    statistics.extend(stats::collect_tagged(cores).await);
    statistics.extend(stats::shards::statistics(cores, config).await);
    let lines = format_lines(&statistics, hostname, now - now.rem_euclid(interval.as_nanos() as i64));
    let request = WriteRequest {
        database,
        retention_policy: POLICY,
        destination_id: None,
        precision: Precision::Nanosecond,
        consistency: Consistency::Any,
        now,
        unsigned: false,
        validate_keys: false,
    };
    writer.write_lines(&request, &lines).await.map(|_| ()).map_err(PlainError::new)
}

/// Formats each statistic that has values as one line of line protocol.
fn format_lines(statistics: &[Statistic], hostname: &str, time: i64) -> Vec<u8> {
    let mut lines = Vec::new();
    for statistic in statistics.iter().filter(|statistic| !statistic.values.is_empty()) {
        format::put_measurement(&mut lines, statistic.name.as_bytes());
        let mut tags = statistic.tags.clone();
        tags.push(("hostname", hostname.to_owned()));
        tags.sort_unstable();
        for (name, value) in &tags {
            format::put_tag(&mut lines, name.as_bytes(), value.as_bytes());
        }
        for (at, (name, value)) in statistic.values.iter().enumerate() {
            lines.push(if at == 0 { b' ' } else { b',' });
            format::put_field_key(&mut lines, name.as_bytes());
            lines.push(b'=');
            format::put_value(&mut lines, &Value::Integer(*value));
        }
        lines.extend_from_slice(format!(" {time}\n").as_bytes());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_are_formatted_with_a_hostname_tag() {
        let statistic = |tags, values| Statistic { key: String::new(), name: "shard", tags, values };
        let statistics = [
            statistic(
                vec![("path", "/a b".to_owned()), ("database", "d".to_owned())],
                vec![("a", 1), ("b", -2)],
            ),
            statistic(Vec::new(), Vec::new()),
        ];
        assert_eq!(
            String::from_utf8(format_lines(&statistics, "here", 10)).unwrap(),
            "shard,database=d,hostname=here,path=/a\\ b a=1i,b=-2i 10\n"
        );
    }
}
