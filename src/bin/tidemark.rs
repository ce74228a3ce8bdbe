//! Entry point of the shell.

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    tidemark_shell::run(&arguments)
}
