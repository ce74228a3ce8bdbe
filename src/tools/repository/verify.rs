//! `tidemarkd backup verify`: reads every snapshot and every file once.

use std::collections::HashMap;
use std::path::Path;
use std::time::Instant;

use tidemark_cli::outln;
use tidemark_cli::server::VerifyArgs;

use super::Repository;
use super::files::verify_file;
use crate::Result;
use crate::common::units::{format_duration, format_size};
use crate::storage::Access;

/// Runs the command. Returns whether the repository is intact.
pub fn verify_backup(args: &VerifyArgs) -> Result<bool> {
    verify(&args.dir, args.snapshot.as_deref())
}

/// Verifies one snapshot, or all. Returns whether they are intact and the newest of them is complete.
pub(crate) fn verify(location: &Path, id: Option<&str>) -> Result<bool> {
    let (repository, started) = (Repository::open(location, Access::Read)?, Instant::now());
    let entries = id.map_or_else(|| repository.entries(), |id| Ok(vec![repository.find(id)?]))?;
    let (mut is_intact_by_key, mut bytes, mut problems, mut usable) = (HashMap::new(), 0u64, 0, 0);
    let mut report = |kind: &str, problem: &str| {
        outln!("{kind}: {problem}");
        problems += usize::from(kind != "note");
    };
    for entry in &entries {
        let (snapshot, bad_copy) = match repository.load_and_check(entry) {
            Ok(loaded) => loaded,
            Err(problem) => {
                report(problem.label(), &problem.to_string());
                continue;
            }
        };
        if let Some(bad) = bad_copy {
            // A process that is killed between the two copies leaves one.
            let kind = if bad.is_missing { "note" } else { bad.problem.label() };
            report(kind, &format!("{}; the next backup restores it from the other copy", bad.problem));
        }
        // An older snapshot that was saved as incomplete is nothing new.
        let kind = if Some(entry) == entries.last() || entry.is_legacy() { "MISSING" } else { "note" };
        snapshot.shortfalls().for_each(|shortfall| report(kind, &shortfall));
        let mut bad_files = 0;
        for file in snapshot.files() {
            let is_intact = is_intact_by_key.entry((file.key.clone(), file.checksum)).or_insert_with(|| {
                bytes = bytes.saturating_add(file.bytes);
                verify_file(&*repository.storage, file)
                    .inspect_err(|problem| report(problem.label(), &problem.to_string()))
                    .is_ok()
            });
            bad_files += usize::from(!*is_intact);
        }
        let state = match bad_files {
            0 if snapshot.is_complete() => "ok".to_owned(),
            0 => "incomplete".to_owned(),
            count => format!("{count} files are corrupt or cannot be read"),
        };
        usable += usize::from(state == "ok");
        outln!("{}: {state}", snapshot.describe());
    }
    if is_intact_by_key.values().any(|is_intact| !is_intact) {
        outln!("`tidemarkd backup -verify` repairs the files that the server still has");
    }
    outln!(
        "{usable} of {} snapshots ok, {} files, {} in {}: {}",
        entries.len(),
        is_intact_by_key.len(),
        format_size(bytes),
        format_duration(started.elapsed()),
        if problems == 0 { "no corruption found".to_owned() } else { format!("{problems} problems") }
    );
    Ok(problems == 0)
}
