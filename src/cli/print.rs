//! Replacements for `print!` and related macros, which panic on a closed pipe.
//!
//! A command keeps running after the pipe is closed, so `tidemarkd backup DIR | head` still completes the
//! backup, and the exit status still describes the result.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};

/// Writes a command's output. A closed pipe is ignored. Any other error, such as a full disk, ends the
/// process with status 1, so the server must not use this.
pub fn to_stdout(text: Arguments<'_>) {
    if let Err(error) = io::stdout().write_fmt(text)
        && error.kind() != ErrorKind::BrokenPipe
    {
        to_stderr(format_args!("failed to write to standard output: {error}\n"));
        std::process::exit(1);
    }
}

/// Writes to standard error. Errors are ignored, because there is nowhere to report them.
pub fn to_stderr(text: Arguments<'_>) {
    let _ = io::stderr().write_fmt(text);
}

/// Like `print!`, but writes with [`to_stdout`].
#[macro_export]
macro_rules! out {
    ($($text:tt)*) => { $crate::print::to_stdout(format_args!($($text)*)) };
}

/// Like `println!`, but writes with [`to_stdout`].
#[macro_export]
macro_rules! outln {
    ($($text:tt)*) => { $crate::print::to_stdout(format_args!("{}\n", format_args!($($text)*))) };
}

/// Like `eprintln!`, but writes with [`to_stderr`].
#[macro_export]
macro_rules! errln {
    ($($text:tt)*) => { $crate::print::to_stderr(format_args!("{}\n", format_args!($($text)*))) };
}
