//! The command lines of `tidemarkd` and `tidemark`, and their printing macros. This crate uses no other
//! crate of the workspace.
//!
//! ```text
//! server.rs    the commands and flags of tidemarkd, as clap definitions
//! shell.rs     the flags of tidemark
//! go_flags.rs  translates Go-style flags for clap, and uses the error messages of Go's `flag` package
//! help.rs      renders help with single-dash flags
//! generate/    renders the man pages, shell completions and command reference
//! ```
//! The doc comments of the definitions are the help texts. After changing them, update the generated files
//! with `TIDEMARK_REGENERATE=1 cargo test -p tidemark-cli`.

#[macro_use]
pub mod print;

mod backup;
mod cluster;
#[cfg(test)]
mod generate;
mod go_flags;
mod help;
pub mod server;
pub mod shell;
