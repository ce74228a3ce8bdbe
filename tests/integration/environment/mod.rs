//! The server and its host: startup, signals, clocks and I/O backends.

mod clock_steps;
mod io_backend;
mod machine;
mod many_cores;
mod start;
