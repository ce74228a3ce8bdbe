//! Records the Git commit. Only the programs depend on it, so that a commit does not rebuild the server.

use std::path::Path;
use std::process::Command;

/// Sets `TIDEMARK_BRANCH` and `TIDEMARK_COMMIT`. Both are "unknown" outside a Git checkout or without Git.
fn main() {
    println!("cargo::rerun-if-changed=src/bin/build.rs");
    let branch = git(&["rev-parse", "--abbrev-ref", "HEAD"]);
    for (name, value) in [("BRANCH", &branch), ("COMMIT", &git(&["rev-parse", "HEAD"]))] {
        println!("cargo::rustc-env=TIDEMARK_{name}={}", value.as_deref().unwrap_or("unknown"));
    }
    // Cargo reruns this script on every build if a watched file is missing. A packed branch has no file until
    // its next commit, which the reflog shows.
    for name in ["HEAD", "logs/HEAD", &format!("refs/heads/{}", branch.unwrap_or_default())] {
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).is_file()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

fn git(arguments: &[&str]) -> Option<String> {
    // A source archive may have been unpacked inside an unrelated repository.
    if !Path::new(".git").exists() {
        return None;
    }
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
