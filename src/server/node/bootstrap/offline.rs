//! The private server that the import and restore tools start on a stopped node's directories.

use std::path::Path;

use tidemark_config::Config;

/// Disables background services and all client listeners except a Unix socket for the current user.
pub(crate) fn receive_only(config: &mut Config, socket: &Path) {
    "127.0.0.1:0".clone_into(&mut config.bind_address);
    config.http.enabled = false;
    config.http.auth_enabled = false;
    config.http.log_enabled = false;
    config.http.shutdown_drain_period.0 = 0;
    config.http.unix_socket_enabled = true;
    config.http.bind_socket = socket.to_owned();
    "0600".clone_into(&mut config.http.unix_socket_permissions);
    config.http.unix_socket_group.clear();
    config.continuous_queries.enabled = false;
    config.retention.enabled = false;
    config.shard_precreation.enabled = false;
    config.subscriber.enabled = false;
    config.monitor.store_enabled = false;
    config.tcp.clear();
    config.udp.clear();
    config.graphite.clear();
    config.collectd.clear();
    config.opentsdb.clear();
}

/// Asks the kernel to kill this process when its parent exits, so that a rerun of the tool can lock the
/// directories.
pub(crate) fn exit_with_parent() {
    // SAFETY: this `prctl` call takes only integers and does not access memory.
    unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
}
