//! Enforces the layers of `docs/internals/architecture.md`. Cargo enforces those between crates.

use crate::source::{assert_none, files, paths, product_files};

/// The modules of the server crate, lowest layer first. A module may use lower layers only.
const LAYERS: [&[&str]; 8] = [
    &["error"],
    &["cores"],
    &["cluster", "stats", "auth"],
    &["write", "read"],
    &["statement"],
    &["service"],
    &["http", "input"],
    &["node"],
];

/// The paths that may use locks and atomics: code that does not run on a core, or that implements
/// communication between cores.
const LOCK_USERS: [&str; 8] = [
    "engine/src/disk/gate.rs",
    "src/memory/overdraft.rs",
    "src/memory/query/",
    "src/runtime/",
    "src/shell/",
    "src/client/",
    "src/tools/",
    "src/bin/",
];

const PRODUCT: [&str; 3] = ["engine/src/", "net/src/", "src/"];

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|modules| modules.contains(&module))
}

/// Lists the occurrences of `words` in the product code below `dirs`, except below `allowed`.
fn occurrences(dirs: &[&str], words: &[&str], allowed: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for (path, code) in product_files(dirs) {
        if !allowed.iter().any(|prefix| path.starts_with(prefix)) {
            let words = words.iter().filter(|word| code.contains(*word));
            found.extend(words.map(|word| format!("{path}: {word}")));
        }
    }
    found
}

#[test]
fn every_child_of_src_except_bin_is_a_crate() {
    let paths = paths();
    let mut children: Vec<_> = paths
        .iter()
        .filter_map(|path| path.strip_prefix("src/")?.split('/').next())
        .map(str::to_owned)
        .collect();
    children.dedup();
    children.retain(|child| child != "bin" && !paths.contains(&format!("src/{child}/Cargo.toml")));
    assert_none(&children, "move these children of src/ into a crate");
}

#[test]
fn every_server_module_has_a_layer() {
    let (_, code) = &product_files(&["src/server/lib.rs"])[0];
    let modules = code.lines().filter_map(|line| line.split_once("mod ")?.1.strip_suffix(';'));
    let missing: Vec<_> = modules.filter(|module| layer(module).is_none()).map(str::to_owned).collect();
    assert_none(&missing, "add these modules to LAYERS");
}

#[test]
fn modules_use_lower_layers_only() {
    let mut violations = Vec::new();
    for (path, code) in product_files(&["src/server/"]) {
        let module = path.split(['/', '.']).nth(2).unwrap_or_default();
        let Some(own_layer) = layer(module) else { continue };
        if code.contains("crate::{") {
            violations.push(format!("{path}: write one `use crate::module` per module"));
        }
        for rest in code.split("crate::").skip(1) {
            let used = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
            if used != module && layer(used).is_some_and(|layer| layer >= own_layer) {
                violations.push(format!("{path} uses crate::{used}"));
            }
        }
    }
    violations.dedup();
    assert_none(&violations, "a module may use lower layers only");
}

#[test]
fn lower_crates_use_only_the_listed_ones() {
    let check = |directory: &str, allowed: &[&str]| {
        let (path, manifest) = &files(|path| path == format!("{directory}/Cargo.toml"))[0];
        let product = manifest.split("[dev-dependencies]").next().unwrap_or_default();
        for line in product.lines().filter_map(|line| line.strip_prefix("tidemark-")) {
            let used = line.split(['.', ' ']).next().unwrap_or_default();
            assert!(allowed.contains(&used), "{path} must not depend on tidemark-{used}");
        }
    };
    for leaf in ["src/calendar", "src/cli", "src/memory", "src/model", "src/pattern", "src/ring", "src/trust"]
    {
        check(leaf, &[]);
    }
    check("engine", &["calendar", "memory", "model", "pattern", "ring"]);
    check("net", &["memory", "ring"]);
    // None of these reaches the storage engine.
    check("src/influxql", &["calendar", "pattern"]);
    check("src/line_protocol", &["model"]);
    check("src/client", &["trust"]);
    check("src/csv", &["calendar", "line-protocol", "model"]);
    check("src/shell", &["calendar", "cli", "client", "csv", "influxql", "line-protocol", "model", "trust"]);
}

#[test]
fn glommio_only_schedules() {
    let words = ["use glommio", "glommio::executor", "glommio::spawn"];
    let violations = occurrences(&PRODUCT, &words, &["src/runtime/executor/glommio.rs"]);
    assert_none(&violations, "use the disk, socket and runtime traits instead of glommio");
    let words = ["glommio::io", "glommio::net", "glommio::timer", "spawn_blocking", "Latency::Matters"];
    assert_none(&occurrences(&PRODUCT, &words, &[]), "this would make glommio enter its own rings");
}

#[test]
fn engine_reads_no_clock_and_spawns_no_task() {
    let words = ["SystemTime", "Instant::now", "thread::", "spawn(", "std::net"];
    let violations = occurrences(
        &["engine/src/"],
        &words,
        &[
            "engine/src/disk/io_threads.rs",
            "engine/src/disk/direct/",
            "engine/src/disk/write_lock.rs",
            // It only reads the ID of the current thread.
            "engine/src/data/shared_pattern.rs",
        ],
    );
    assert_none(&violations, "the engine's caller provides time and tasks");
}

#[test]
fn locks_and_atomics_stay_in_the_runtime() {
    // `LocalMutex` serializes the tasks of one core, so it is allowed.
    let words = [" Mutex", ":Mutex", "{Mutex", "RwLock", "sync::atomic"];
    assert_none(&occurrences(&PRODUCT, &words, &LOCK_USERS), "a core owns its data; send it a message");
}
