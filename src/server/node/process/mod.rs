//! Integration with the operating system: signals, PID file, systemd and logging.

pub(crate) mod log;
pub(crate) mod pidfile;
pub(crate) mod progress;
pub(crate) mod recent_logs;
pub(crate) mod signals;
pub(crate) mod systemd;
