//! Records the Git commit, and compresses the console's files so that no core has to at run time.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use flate2::Compression;
use flate2::write::GzEncoder;

const CONSOLE_DIR: &str = "http/console/dist";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    record_commit();
    compress_console();
}

/// Sets `TIDEMARK_BRANCH` and `TIDEMARK_COMMIT`. Both are "unknown" outside a Git checkout or without Git.
fn record_commit() {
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
    if !Path::new("../../.git").exists() {
        return None;
    }
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn compress_console() {
    println!("cargo::rerun-if-changed={CONSOLE_DIR}");
    let out = std::env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR");
    for file in fs::read_dir(CONSOLE_DIR).expect("failed to list the console's files").flatten() {
        let bytes = fs::read(file.path()).expect("failed to read a console file");
        let mut gzip = GzEncoder::new(Vec::new(), Compression::best());
        gzip.write_all(&bytes).expect("writing to a Vec cannot fail");
        let mut hasher = DefaultHasher::new();
        bytes.hash(&mut hasher);
        let name = file.file_name().into_string().expect("console file names are UTF-8");
        let path = Path::new(&out).join(name);
        fs::write(path.with_added_extension("gz"), gzip.finish().expect("writing to a Vec cannot fail"))
            .expect("failed to write to OUT_DIR");
        fs::write(path.with_added_extension("etag"), format!("\"{:016x}\"", hasher.finish()))
            .expect("failed to write to OUT_DIR");
    }
}
