//! Runs the manual's commands in Bash, with the programs under test first in `PATH`.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::WAIT_TIMEOUT;

/// Runs `script` after `prelude`, which sets the shell's options, and returns both output streams as one. The
/// environment has only `PATH` and what `prepare` adds. Panics if the script fails or times out.
pub(super) fn run(prelude: &str, script: &str, prepare: impl FnOnce(&mut Command) -> &mut Command) -> String {
    let binaries = Path::new(env!("CARGO_BIN_EXE_tidemarkd")).with_file_name("");
    let mut command = Command::new("timeout");
    command
        .args([&WAIT_TIMEOUT.as_secs().to_string(), "bash", "-c", &format!("exec 2>&1; {prelude}\n{script}")])
        .env_clear()
        .env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap_or_default()))
        .stdin(Stdio::null());
    let output = prepare(&mut command).output().expect("failed to run bash");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{script}: {}\n{text}", output.status);
    text
}
