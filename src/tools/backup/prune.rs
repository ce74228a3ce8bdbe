//! `tidemarkd backup prune`: the only command that deletes from a repository.

use std::collections::BTreeMap;

use tidemark_cli::outln;
use tidemark_cli::server::PruneArgs;

use super::keep::{Candidate, KeepRules, reasons_to_keep};
use crate::Result;
use crate::common::units::format_size;
use crate::repository::files::{FILES_DIR, is_file_key, is_part_key};
use crate::repository::{Entry, Repository, legacy};
use crate::storage::Access;

/// Removes snapshots, and then the files that no snapshot needs.
pub fn prune(args: &PruneArgs) -> Result<bool> {
    let counts = [args.keep_last, args.keep_daily, args.keep_weekly, args.keep_monthly];
    let [last, daily, weekly, monthly] = counts.map(Option::unwrap_or_default);
    let rules = KeepRules { last, daily, weekly, monthly };
    match &args.snapshot {
        Some(_) if counts.iter().any(Option::is_some) => {
            return Err("-snapshot cannot be used with the -keep flags".to_owned());
        }
        None if rules == KeepRules::default() => {
            return Err(
                "nothing would be kept; give -keep-last, -keep-daily, -keep-weekly or -keep-monthly \
                        with a number above 0, or -snapshot"
                    .to_owned(),
            );
        }
        _ => {}
    }
    let repository = Repository::open(&args.dir, if args.dry_run { Access::Read } else { Access::Delete })?;
    let (mut kept, verb) = (repository.entries()?, if args.dry_run { "would remove" } else { "remove" });
    let removed = match &args.snapshot {
        Some(id) => vec![repository.find(id).inspect(|entry| outln!("{verb} snapshot {}", entry.id))?],
        None => select_by_rules(&repository, &kept, rules, verb)?,
    };
    kept.retain(|entry| !removed.contains(entry));

    let (needed, unreadable) = needed_files(&repository, &kept);
    let mut objects = repository.storage.list(FILES_DIR)?;
    if args.snapshot.is_none() && !removed.is_empty() {
        if kept.iter().any(Entry::is_legacy) {
            objects.extend(repository.storage.list(legacy::DATA_DIR)?);
        }
        let sizes: BTreeMap<&String, u64> =
            objects.iter().map(|object| (&object.key, object.bytes)).collect();
        // An older snapshot may be the last one that can be restored.
        if let Some((key, _)) = needed.iter().find(|(key, bytes)| sizes.get(key) != Some(bytes)) {
            return Err(format!(
                "nothing was removed, because {} is missing or has the wrong size; run \
                 `tidemarkd backup verify`",
                repository.storage.location(key)
            ));
        }
    }
    // Any file may belong to a snapshot that cannot be read.
    objects.retain(|it| {
        unreadable.is_empty()
            && (is_part_key(&it.key) || is_file_key(&it.key) && !needed.contains_key(&it.key))
    });
    objects.extend(repository.unfinished_snapshots()?);
    // A legacy backup whose metadata is corrupt is removed without its files.
    let legacy_files = match removed.iter().any(Entry::is_legacy) {
        true => legacy::shard_files(&*repository.storage, legacy::METADATA_KEY).unwrap_or_default(),
        false => Vec::new(),
    };
    if !args.dry_run {
        removed.iter().try_for_each(|entry| repository.remove(entry))?;
        legacy::delete_files(&*repository.storage)?;
        objects.iter().try_for_each(|object| repository.delete_file(&object.key))?;
        repository.storage.abort_uploads(&is_file_key)?;
    }
    unreadable.iter().for_each(|problem| {
        outln!("{problem}; no file is deleted until that snapshot is readable or removed")
    });
    outln!(
        "{} {} snapshots and {} files ({}); {} snapshots remain",
        if args.dry_run { "would remove" } else { "removed" },
        removed.len(),
        objects.len() + legacy_files.len(),
        format_size(objects.iter().chain(&legacy_files).map(|object| object.bytes).sum()),
        kept.len()
    );
    Ok(unreadable.is_empty())
}

/// Prints the fate of each snapshot. Returns those that no rule keeps.
fn select_by_rules(
    repository: &Repository,
    entries: &[Entry],
    rules: KeepRules,
    verb: &str,
) -> Result<Vec<Entry>> {
    let (mut candidates, mut names) = (Vec::new(), Vec::new());
    for entry in entries {
        let snapshot = repository.load(entry).map_err(|problem| {
            let advice = format!("remove that snapshot with -snapshot {}", entry.id);
            format!("nothing was removed, because {}", problem.with_advice(&advice))
        })?;
        names.push(snapshot.describe());
        let (time, cluster_id, is_complete) =
            (snapshot.time, snapshot.meta.cluster_id, snapshot.is_complete());
        candidates.push(Candidate { time, cluster_id, scope: snapshot.scope, is_complete });
    }
    let mut removed = Vec::new();
    for ((entry, name), reasons) in entries.iter().zip(names).zip(reasons_to_keep(&candidates, rules)) {
        if reasons.is_empty() {
            outln!("{verb} {name}");
            removed.push(entry.clone());
        } else {
            outln!("keep {name}: {}", reasons.join(", "));
        }
    }
    Ok(removed)
}

/// Returns the key and size of each file in the snapshots, and the problems of those that cannot be read.
fn needed_files(repository: &Repository, entries: &[Entry]) -> (BTreeMap<String, u64>, Vec<String>) {
    let (mut needed, mut unreadable) = (BTreeMap::new(), Vec::new());
    for entry in entries {
        match repository.load(entry) {
            Ok(snapshot) => needed.extend(snapshot.files().map(|file| (file.key.clone(), file.bytes))),
            Err(problem) => unreadable.push(format!("{}: snapshot {}: {problem}", problem.label(), entry.id)),
        }
    }
    (needed, unreadable)
}
