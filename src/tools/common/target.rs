//! The server that a restore or import writes to. Opening it changes nothing, so a plan can be refused
//! before a stopped server's directories are created or upgraded.

use std::fs::File;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use tidemark_cli::server::{Login, config_file};
use tidemark_config::Config;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_meta::store::offline;
use tidemark_meta::{ClusterMeta, WriteUrl};
use tidemark_shell::connection::Address;

use super::admin_client::AdminClient;
use super::login::connect;
use super::offline_server::{OfflineServer, load_config, lock_data_dir};
use super::server_clock::ServerClock;
use crate::Result;

/// Time to wait for the directory lock, which the server of a recently killed run may still hold.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct Target {
    /// As of when the target was opened. It is empty for a server that has never run.
    pub meta: ClusterMeta,
    server: Server,
}

enum Server {
    Running(AdminClient),
    Stopped { config_path: Option<PathBuf>, config: Box<Config> },
}

impl Target {
    pub(crate) fn running(host: &str, login: &Login) -> Result<Self> {
        let client = AdminClient::new(connect(host, login)?)?;
        if client.is_previous_release()? {
            return Err("the server runs release 0.1.1 or an earlier one; upgrade it first".into());
        }
        Ok(Self { meta: client.metadata()?, server: Server::Running(client) })
    }

    /// Opens the stopped server that the value of `-config` selects. Fails for a node of a cluster.
    pub(crate) fn stopped(flag: Option<&PathBuf>) -> Result<Self> {
        let config_path = config_file(flag);
        let config = Box::new(load_config(config_path.as_deref())?);
        let lock = || lock_data_dir(&config.data.dir, File::try_lock_shared, "stop it, or use -host");
        let started_at = Instant::now();
        while lock().is_err() && started_at.elapsed() < LOCK_TIMEOUT {
            std::thread::sleep(LOCK_TIMEOUT / 100);
        }
        let _lock = lock()?;
        let stored = block_on(offline::read(BlockingDisk::new(&*config.meta.dir), "journal"));
        let (meta, has_error) =
            (stored.meta, stored.error.is_some() || !stored.report.corruptions.is_empty());
        if has_error && config.meta.dir.join("journal").exists() {
            return Err(format!(
                "failed to read {}; run `tidemarkd inspect verify`",
                config.meta.dir.display()
            )
            .into());
        }
        if meta.nodes.len() > 1 {
            return Err(format!(
                "{} belongs to one of the {} nodes of a cluster; start the cluster, and use -host",
                config.data.dir.display(),
                meta.nodes.len()
            )
            .into());
        }
        Ok(Self { meta: ClusterMeta::clone(&meta), server: Server::Stopped { config_path, config } })
    }

    /// Returns the client of a running server.
    pub(crate) fn client(&self) -> Option<&AdminClient> {
        match &self.server {
            Server::Running(client) => Some(client),
            Server::Stopped { .. } => None,
        }
    }

    /// Returns the data directory of a stopped server, which may not exist yet.
    pub(crate) fn data_dir(&self) -> Option<&Path> {
        match &self.server {
            Server::Running(_) => None,
            Server::Stopped { config, .. } => Some(&config.data.dir),
        }
    }

    /// Returns whether only defaults stand for the target: no file, variable or directory has named it.
    pub(crate) fn is_unnamed(&self) -> bool {
        let Server::Stopped { config_path: None, config } = &self.server else { return false };
        let variables = ["TIDEMARK_DATA_DIR", "INFLUXDB_DATA_DIR"].map(std::env::var_os);
        variables.iter().flatten().all(|value| value.is_empty()) && !config.data.dir.exists()
    }

    /// Returns whether the target is the cluster with this ID, or was recovered from it.
    pub(crate) fn is_cluster(&self, id: u64) -> bool {
        !self.meta.nodes.is_empty() && (self.meta.cluster_id == id || self.meta.recovery_of(id).is_some())
    }

    /// Returns the server's time in Unix nanoseconds.
    pub(crate) fn now_ns(&self) -> i64 {
        self.client().map_or_else(|| ServerClock::local().now_ns(), AdminClient::now_ns)
    }

    /// See [`AdminClient::expiry_ns`].
    pub(crate) fn expiry_ns(&self) -> Result<i64> {
        match &self.server {
            Server::Running(client) => client.expiry_ns(),
            Server::Stopped { config, .. } => {
                // The server will resume from the time that it saved last.
                let clock = std::fs::read_to_string(config.data.dir.join("clock")).ok();
                let saved_ns = clock.and_then(|text| text.split(' ').next()?.parse().ok());
                Ok(self.now_ns().min(saved_ns.unwrap_or(i64::MAX)))
            }
        }
    }

    /// Calls `act` with a client. A stopped server runs for that time, with its log in the directory `work`.
    pub(crate) fn with_client<T>(
        &self,
        work: &Path,
        act: impl FnOnce(&AdminClient) -> Result<T>,
    ) -> Result<T> {
        match &self.server {
            Server::Running(client) => act(client),
            Server::Stopped { config_path, config } => {
                let (server, connection) = OfflineServer::start(config_path.as_deref(), config, work)?;
                let result = AdminClient::new(connection).and_then(|client| act(&client));
                let stopped = server.stop();
                result.and_then(|value| stopped.map(|()| value))
            }
        }
    }

    /// Returns whether a subscription's destination is the HTTP API of one of the target's nodes.
    pub(super) fn listens_at(&self, url: &str) -> bool {
        if url.split_once("://").is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("udp")) {
            return false;
        }
        // The URL of a durable subscription may have no port.
        let destinations = WriteUrl::parse(url)
            .map_or_else(|_| resolve(host_and_port(url)), |url| resolve((url.host.as_str(), url.port)));
        let is_destination =
            |addresses: Vec<SocketAddr>| addresses.iter().any(|it| destinations.contains(it));
        let is_server = match &self.server {
            Server::Running(client) => client
                .connection
                .targets()
                .any(|node| is_destination(resolve((node.address.host.as_str(), node.address.port as u16)))),
            // Binding succeeds only for an address of this machine.
            Server::Stopped { config, .. } => {
                Address::parse(&config.http.bind_address, false).is_ok_and(|own| {
                    let is_local = |it: &SocketAddr| UdpSocket::bind((it.ip(), 0)).is_ok();
                    destinations.iter().any(|it| u32::from(it.port()) == own.port && is_local(it))
                })
            }
        };
        is_server || self.meta.nodes.iter().any(|node| is_destination(resolve(node.http_address.as_str())))
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cluster = self.meta.cluster_id;
        match &self.server {
            Server::Running(client) => {
                write!(f, "cluster {cluster} at {}", client.connection.target().address.url())
            }
            Server::Stopped { config_path, config } => {
                let dir = std::path::absolute(&config.data.dir).unwrap_or_else(|_| config.data.dir.clone());
                match self.meta.nodes.is_empty() {
                    true => write!(f, "a new server in {}", dir.display())?,
                    false => write!(f, "cluster {cluster}, stopped, in {}", dir.display())?,
                }
                config_path.iter().try_for_each(|path| write!(f, " (configured by {})", path.display()))
            }
        }
    }
}

fn resolve(address: impl ToSocketAddrs) -> Vec<SocketAddr> {
    address.to_socket_addrs().map(Iterator::collect).unwrap_or_default()
}

/// Returns the `host:port` of a URL, without its scheme, credentials, path, query or fragment. Must split the
/// URL in the same way as the subscriber's `Destination::parse`.
pub(super) fn host_and_port(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    authority.rsplit_once('@').map_or(authority, |(_, address)| address)
}

#[cfg(test)]
mod tests {
    use super::host_and_port;

    #[test]
    fn host_and_port_ignores_credentials_and_path() {
        for (url, expected) in [
            ("http://db:8086", "db:8086"),
            ("http://db:8086/", "db:8086"),
            ("http://db:8086/prefix/", "db:8086"),
            ("http://db:8086?db=a", "db:8086"),
            ("http://db:8086#fragment", "db:8086"),
            ("http://user:secret@db:8086", "db:8086"),
            ("https://user:p@ss@db:8086/prefix", "db:8086"),
            ("http://db:8086/a@other:9000", "db:8086"),
            ("http://user:secret@[::1]:8086/prefix", "[::1]:8086"),
            ("db:8086", "db:8086"),
            ("", ""),
        ] {
            assert_eq!(host_and_port(url), expected, "wrong address for {url:?}");
        }
    }
}
