//! Validates configuration values and reports all errors together.

use super::{Config, ConfigError, Result};

/// The minimum length of a shared secret. HMAC-SHA256 (HS256 in JWT) requires a key of at least 256 bits.
const SHARED_SECRET_BYTES_MIN: usize = 32;

/// The validation errors found so far.
#[derive(Default)]
struct Errors(Vec<String>);

impl Errors {
    fn require(&mut self, condition: bool, message: &str) {
        if !condition {
            self.0.push(message.to_owned());
        }
    }
}

impl Config {
    pub(super) fn check(&self) -> Result<()> {
        let mut errors = Errors::default();
        self.check_store(&mut errors);
        self.check_services(&mut errors);
        self.check_http(&mut errors);
        self.check_logging(&mut errors);
        self.check_nodes(&mut errors);
        match errors.0.is_empty() {
            true => Ok(()),
            false => Err(ConfigError(errors.0.join("; "))),
        }
    }

    fn check_store(&self, errors: &mut Errors) {
        errors.require(!self.meta.dir.as_os_str().is_empty(), "Meta.Dir must be specified");
        errors.require(!self.data.dir.as_os_str().is_empty(), "Data.Dir must be specified");
        errors.require(self.data.engine == "tsm1", &format!("unrecognized engine {}", self.data.engine));
        let index = self.data.index_version.as_str();
        errors.require(matches!(index, "inmem" | "tsi1"), &format!("unrecognized index {index}"));
        errors.require(
            matches!(self.engine.cold_codec.as_str(), "none" | "pco"),
            "engine.cold-codec must be \"none\" or \"pco\"",
        );
        errors.require(
            matches!(self.engine.io.as_str(), "auto" | "io_uring" | "epoll"),
            "engine.io must be \"auto\", \"io_uring\" or \"epoll\"",
        );
        errors.require(
            matches!(self.engine.pin_cores.as_str(), "auto" | "always" | "never"),
            "engine.pin-cores must be \"auto\", \"always\" or \"never\"",
        );
    }

    /// Checks that enabled periodic services have nonzero intervals.
    fn check_services(&self, errors: &mut Errors) {
        let (monitor, queries) = (&self.monitor, &self.continuous_queries);
        let (retention, precreation) = (&self.retention, &self.shard_precreation);
        let intervals = [
            (retention.enabled, retention.check_interval, "retention.check-interval"),
            (precreation.enabled, precreation.check_interval, "shard-precreation.check-interval"),
            (monitor.store_enabled, monitor.store_interval, "monitor.store-interval"),
            (queries.enabled, queries.run_interval, "continuous_queries.run-interval"),
            (self.subscriber.enabled, self.subscriber.http_timeout, "subscriber.http-timeout"),
        ];
        for (is_enabled, interval, key) in intervals {
            errors.require(!is_enabled || !interval.is_zero(), &format!("{key} must be positive"));
        }
        errors.require(
            !(1..1 << 20).contains(&self.subscriber.durable_queue_size.0),
            "subscriber.durable-queue-size must be 0 or at least 1 MiB",
        );
        let has_database = !monitor.store_enabled || !monitor.store_database.is_empty();
        errors.require(has_database, "monitor.store-database must not be empty");
    }

    fn check_http(&self, errors: &mut Errors) {
        // An empty secret disables bearer tokens. A short secret could be brute-forced offline from any token
        // signed with it.
        errors.require(
            matches!(self.http.shared_secret.len(), 0 | SHARED_SECRET_BYTES_MIN..),
            "http.shared-secret must have at least 32 bytes, or tokens can be forged",
        );
        for filter in &self.http.access_log_status_filters {
            errors.require(filter.len() == 3, "status filter must be exactly 3 characters long");
        }
        let mode = u32::from_str_radix(self.http.unix_socket_permissions.trim_start_matches("0o"), 8);
        errors.require(
            mode.is_ok_and(|mode| mode <= 0o777),
            "http.unix-socket-permissions must be an octal mode such as 0777",
        );
    }

    fn check_logging(&self, errors: &mut Errors) {
        errors.require(
            matches!(self.logging.format.as_str(), "auto" | "console" | "logfmt" | "json"),
            "logging.format must be auto, console, logfmt or json",
        );
        errors.require(
            matches!(self.logging.level.to_ascii_lowercase().as_str(), "error" | "warn" | "info" | "debug"),
            "logging.level must be error, warn, info or debug",
        );
    }

    fn check_nodes(&self, errors: &mut Errors) {
        let zone = &self.nodes.zone;
        errors.require(
            zone.len() <= 64 && zone.chars().all(|it| it.is_alphanumeric() || "-_./:".contains(it)),
            "nodes.zone must have at most 64 bytes, and only letters, digits and the characters - _ . / :",
        );
        errors.require(
            matches!(self.nodes.shared_secret.len(), 0 | SHARED_SECRET_BYTES_MIN..),
            "nodes.shared-secret must have at least 32 bytes, or it can be guessed",
        );
        errors.require(
            matches!(self.nodes.accepted_secret.len(), 0 | SHARED_SECRET_BYTES_MIN..),
            "nodes.accepted-secret must have at least 32 bytes, or it can be guessed",
        );
        errors.require(
            self.nodes.accepted_secret.is_empty() || !self.nodes.shared_secret.is_empty(),
            "nodes.accepted-secret requires nodes.shared-secret",
        );
        errors.require(
            self.nodes.certificate.as_os_str().is_empty() == self.nodes.ca.as_os_str().is_empty(),
            "nodes.certificate and nodes.ca must be set together, because nodes authenticate each other",
        );
    }
}
