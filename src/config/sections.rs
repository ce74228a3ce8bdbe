//! One struct per configuration section, with the keys of `defaults.toml`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;

use super::value::{Duration, Size};

/// The validated configuration.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Config {
    pub reporting_disabled: bool,
    pub bind_address: String,
    pub hostname: String,
    pub join: String,
    pub meta: Meta,
    pub data: Data,
    pub engine: Engine,
    pub nodes: Nodes,
    pub coordinator: Coordinator,
    pub retention: Retention,
    pub shard_precreation: ShardPrecreation,
    pub monitor: Monitor,
    pub subscriber: Subscriber,
    #[serde(rename = "continuous_queries")]
    pub continuous_queries: ContinuousQueries,
    pub hinted_handoff: HintedHandoff,
    pub anti_entropy: AntiEntropy,
    pub http: Http,
    pub logging: Logging,
    pub tls: Tls,
    pub tcp: Vec<Tcp>,
    pub udp: Vec<Udp>,
    pub graphite: Vec<Graphite>,
    pub collectd: Vec<Collectd>,
    pub opentsdb: Vec<OpenTsdb>,
}

/// Defines the struct for one section.
macro_rules! section {
    ($(#[$doc:meta])* $name:ident { $($field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Deserialize)]
        #[serde(rename_all = "kebab-case", deny_unknown_fields)]
        pub struct $name { $(pub $field: $type,)* }
    };
}

section! { Meta { enabled: bool, dir: PathBuf, retention_autocreate: bool, } }

section! { Data {
    enabled: bool, dir: PathBuf, wal_dir: PathBuf, engine: String, index_version: String, validate_keys: bool,
    cache_max_memory_size: Size, cache_snapshot_memory_size: Size,
    cache_snapshot_write_cold_duration: Duration, compact_full_write_cold_duration: Duration,
} }

section! {
    /// CPU, memory and storage settings. Zero selects a default suited to the host.
    Engine {
        cores: usize, memory: Size, shards_per_node: u32, cold_codec: String, scrub_interval: Duration,
        io: String, pin_cores: String,
    }
}

section! {
    /// Authentication between nodes.
    Nodes {
        zone: String, move_rate: Size, compression: bool,
        shared_secret: String, accepted_secret: String, certificate: PathBuf, private_key: PathBuf,
        ca: PathBuf,
    }
}

section! { Coordinator {
    write_timeout: Duration, max_concurrent_queries: u64, query_timeout: Duration,
    log_queries_after: Duration, max_select_point: u64, max_select_series: u64, max_select_buckets: u64,
    termination_query_log: bool, log_timedout_queries: bool,
} }

section! { Retention { enabled: bool, check_interval: Duration, } }

section! { ShardPrecreation { enabled: bool, check_interval: Duration, advance_period: Duration, } }

section! { Monitor { store_enabled: bool, store_database: String, store_interval: Duration, } }

section! { Subscriber {
    enabled: bool, http_timeout: Duration, insecure_skip_verify: bool, ca_certs: String,
    write_concurrency: u64, write_buffer_size: u64, durable_queue_size: Size,
} }

section! { ContinuousQueries {
    enabled: bool, log_enabled: bool, query_stats_enabled: bool, run_interval: Duration,
} }

section! { HintedHandoff {
    enabled: bool, dir: PathBuf, max_size: Size, max_age: Duration, retry_rate_limit: Size,
    retry_interval: Duration, retry_max_interval: Duration, retry_concurrency: u64, batch_size: Size,
    max_writes_pending: u64, purge_interval: Duration,
} }

section! { AntiEntropy {
    enabled: bool, check_interval: Duration, max_fetch: u64, max_sync: u64, auto_repair_missing: bool,
} }

section! { Http {
    enabled: bool, bind_address: String, auth_enabled: bool, log_enabled: bool, suppress_write_log: bool,
    write_tracing: bool, pprof_auth_enabled: bool, ping_auth_enabled: bool, https_enabled: bool,
    https_certificate: PathBuf, https_private_key: PathBuf, realm: String, shared_secret: String,
    max_row_limit: u64, max_connection_limit: u64, max_body_size: Size, max_concurrent_write_limit: u64,
    max_enqueued_write_limit: u64, enqueued_write_timeout: Duration, access_log_path: String,
    access_log_status_filters: Vec<String>, unix_socket_enabled: bool, bind_socket: PathBuf,
    unix_socket_permissions: String, unix_socket_group: String, headers: BTreeMap<String, String>,
    console_enabled: bool, console_read_only: bool, shutdown_drain_period: Duration,
    // Whether browser pages from other origins may send statements that make changes.
    cross_site_changes: bool,
} }

section! { Logging { format: String, level: String, audit_enabled: bool, suppress_logo: bool, } }

section! { Tls { ciphers: Vec<String>, min_version: String, max_version: String, } }

section! { Tcp {
    enabled: bool, bind_address: String, database: String, retention_policy: String, precision: String,
    batch_size: u64, batch_timeout: Duration, tls_enabled: bool, certificate: PathBuf, private_key: PathBuf,
} }

section! { Udp {
    enabled: bool, bind_address: String, database: String, retention_policy: String, precision: String,
    read_buffer: Size, batch_size: u64, batch_pending: u64, batch_timeout: Duration,
} }

section! { Graphite {
    enabled: bool, bind_address: String, database: String, retention_policy: String, protocol: String,
    consistency_level: String, separator: String, tags: Vec<String>, templates: Vec<String>, batch_size: u64,
    batch_pending: u64, batch_timeout: Duration, udp_read_buffer: Size,
} }

section! { Collectd {
    enabled: bool, bind_address: String, database: String, retention_policy: String, typesdb: String,
    security_level: String, auth_file: String, parse_multivalue_plugin: String, batch_size: u64,
    batch_pending: u64, batch_timeout: Duration, read_buffer: Size,
} }

section! { OpenTsdb {
    enabled: bool, bind_address: String, database: String, retention_policy: String,
    consistency_level: String, tls_enabled: bool, certificate: PathBuf, private_key: PathBuf,
    log_point_errors: bool, batch_size: u64, batch_pending: u64, batch_timeout: Duration,
} }
