//! A server for one program alone, which brings it data: what `move-in` and `restore` start on the folders of a stopped one.

use std::path::Path;

use crate::config::Config;

/// Leaves nothing but a Unix socket, for this user, and lets nothing act by itself.
pub fn receive_only(config: &mut Config, socket: &Path) {
    "127.0.0.1:0".clone_into(&mut config.bind_address);
    config.http.enabled = false;
    config.http.auth_enabled = false;
    config.http.log_enabled = false;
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

/// Has the kernel end this process with the one that started it, at once: whoever goes on with its work needs these folders.
pub fn end_with_parent() {
    // SAFETY: it takes a number and changes nothing else.
    unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
}
