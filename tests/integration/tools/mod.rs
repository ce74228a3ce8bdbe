//! The shell, `inspect`, and behavior that all commands share.

mod command_line;
mod failover;
pub mod foreign_files;
mod import_cases;
mod inspect;
pub mod reruns;
pub mod shell;
mod shell_delete;
mod shell_import;
mod shell_import_csv;
mod shell_types;
mod tool_clock;
mod tool_connections;
