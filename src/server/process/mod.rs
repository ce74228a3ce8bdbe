//! Integration with the operating system: signals, PID file, systemd and logging.

pub mod log;
pub mod pidfile;
pub mod progress;
pub mod recent_logs;
pub mod signals;
pub mod systemd;
