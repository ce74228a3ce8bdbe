//! The period between a shutdown signal and the shutdown, in which load balancers stop using the node.

use std::time::{Duration, Instant};

use super::control::ControlCommand;
use super::process::signals::Signals;
use super::process::systemd;

/// Makes `/ready` fail, and blocks the control thread for `period` or until another shutdown signal arrives.
/// The shutdown may take `shutdown_timeout` after that.
pub(super) fn wait(
    period: Duration,
    shutdown_timeout: Duration,
    signals: &Signals,
    cores: &[flume::Sender<ControlCommand>],
) {
    for core in cores {
        let _ = core.send(ControlCommand::FailReadiness);
    }
    if period.is_zero() {
        return;
    }
    systemd::notify(&format!("EXTEND_TIMEOUT_USEC={}", (period + shutdown_timeout).as_micros()));
    tracing::info!(?period, "failing /ready and serving requests until the drain period ends");
    if signals.receives_shutdown_before(Instant::now() + period) {
        tracing::info!("second signal received; ending the drain period");
    }
}
