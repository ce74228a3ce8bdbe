//! Command-line support shared by the server, the shell and the tools.

#[macro_use]
pub mod print;
