//! `tidemarkd backup prune`: the only command that deletes from a repository.
//!
//! A file is deleted if a removed snapshot lists it and no other does. That no snapshot lists a file is not
//! enough, because its snapshot may be lost.
//!
//! `-host` limits which snapshots are removed, but not which protect a file: clusters can share files.

use std::collections::{BTreeMap, HashSet};

use tidemark_cli::outln;
use tidemark_cli::server::{Login, PruneArgs};

use super::keep::{Candidate, KeepRules, Loss, loss_after, losses, reasons_to_keep};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::login::connect;
use crate::common::server_clock::ServerClock;
use crate::common::units::{format_size, parse_period};
use crate::repository::files::{FILES_DIR, is_file_key, is_part_key, verify_file};
use crate::repository::{Entry, Repository, legacy};
use crate::storage::{Access, Object};

/// Removes snapshots, and then the files that only they need.
pub fn prune(args: &PruneArgs) -> Result<bool> {
    let rules = requested_rules(args)?;
    // Ask the server first, so that no lock is held while it is unreachable.
    let cluster = requested_cluster(args)?;
    let open = if rules.is_some() { Repository::open } else { Repository::open_even_if_empty };
    let repository = open(&args.dir, if args.dry_run { Access::Read } else { Access::Delete })?;
    let (mut kept, verb) = (repository.entries()?, if args.dry_run { "would remove" } else { "remove" });
    let removed = match (&args.snapshot, rules) {
        (Some(id), _) if is_already_removed(&repository, &kept, id)? => {
            outln!("{verb} what an interrupted prune left of snapshot {id}");
            Vec::new()
        }
        (Some(id), _) => vec![select_by_id(&repository, &kept, id, verb)?],
        (None, Some(rules)) => select_by_rules(&repository, &kept, rules, cluster, verb)?,
        (None, None) => Vec::new(),
    };
    kept.retain(|entry| !removed.contains(entry));

    let (needed, mut unreadable) = needed_files(&repository, &kept);
    let mut objects = repository.storage.list(FILES_DIR)?;
    // `-snapshot` alone leaves the files of any other interrupted prune, which may be the last usable ones.
    let only_id = args.snapshot.as_ref().filter(|_| !args.delete_unlisted);
    // So does `-host` for the interrupted prunes of other clusters.
    let is_foreign = |entry: &Entry| {
        cluster.is_some_and(|id| {
            entry.is_legacy() || repository.load_pruned(entry).is_ok_and(|it| it.meta.cluster_id != id)
        })
    };
    let is_selected = |entry: &Entry| only_id.is_none_or(|id| entry.has_id(id)) && !is_foreign(entry);
    let (pruned, unfinished): (Vec<_>, Vec<_>) =
        repository.pruned_entries()?.into_iter().partition(is_selected);
    let is_legacy_pruned = is_selected(&Entry::legacy())
        && unreadable.is_empty()
        && repository.storage.stat(legacy::PRUNED_KEY)?.is_some();
    let has_work = !removed.is_empty() || is_legacy_pruned || !pruned.is_empty();
    // Only the removal of a listed snapshot by its ID skips the check, because that is how a damaged one is
    // removed. Finishing an earlier prune never does.
    if (only_id.is_none() || removed.is_empty()) && (args.delete_unlisted || has_work) {
        if kept.iter().any(Entry::is_legacy) {
            objects.extend(repository.storage.list(legacy::DATA_DIR)?);
        }
        check_present(&repository, &needed, &objects)?;
    }
    let mut spared = HashSet::new();
    for entry in &unfinished {
        outln!(
            "note: the removal of snapshot {} is unfinished; the next prune {} finishes it, if another \
             snapshot is intact",
            entry.id,
            if cluster.is_some() { "of its cluster" } else { "with -keep flags" }
        );
        match repository.load_pruned(entry) {
            Ok(snapshot) => spared.extend(snapshot.files().map(|file| file.key.clone())),
            Err(problem) => unreadable.push(format!("{}: snapshot {}: {problem}", problem.label(), entry.id)),
        }
    }
    let (released, unread) = released_files(&repository, &removed, &pruned, args.snapshot.as_deref());
    unreadable.extend(unread);
    objects.retain(|it| !spared.contains(&it.key));
    // Any file may belong to a snapshot that cannot be read.
    objects.retain(|it| {
        unreadable.is_empty()
            && (is_part_key(&it.key) || is_file_key(&it.key) && !needed.contains_key(&it.key))
    });
    let (mut deleted, unlisted): (Vec<_>, Vec<_>) = objects
        .into_iter()
        .partition(|it| args.delete_unlisted || is_part_key(&it.key) || released.contains(&it.key));
    deleted.extend(repository.unfinished_snapshots()?);
    // A legacy backup whose metadata is corrupt is removed without its files.
    let legacy_files = match removed.iter().any(Entry::is_legacy) {
        true => legacy::shard_files(&*repository.storage, legacy::METADATA_KEY).unwrap_or_default(),
        false if is_legacy_pruned && !kept.iter().any(Entry::is_legacy) => {
            legacy::shard_files(&*repository.storage, legacy::PRUNED_KEY).map_err(|error| {
                error.advice("delete that file, and then the files in data/ that you no longer need")
            })?
        }
        false => Vec::new(),
    };
    if !args.dry_run {
        removed.iter().try_for_each(|entry| repository.remove(entry))?;
        if is_legacy_pruned || removed.iter().any(Entry::is_legacy) {
            legacy::delete_files(&*repository.storage)?;
        }
        deleted.iter().try_for_each(|object| repository.delete_file(&object.key))?;
        for entry in repository.pruned_entries()?.iter().filter(|entry| is_selected(entry)) {
            // Two unreadable records must not block each other's removal.
            let is_given_up = args.snapshot.as_ref().is_some_and(|id| entry.has_id(id))
                && repository.load_pruned(entry).is_err();
            if unreadable.is_empty() || is_given_up {
                repository.forget(entry)?;
            }
        }
        repository.storage.abort_uploads(&is_file_key)?;
    }
    unreadable.iter().for_each(|problem| {
        outln!("{problem}; no file is deleted until that snapshot is readable or removed with -snapshot")
    });
    if let Some(example) = unlisted.first() {
        outln!(
            "note: kept {} that no snapshot lists, such as {}; a backup was interrupted, or their snapshot \
             is lost; if you do not need them, add -delete-unlisted",
            describe_files(&unlisted),
            repository.storage.location(&example.key)
        );
    }
    outln!(
        "{} {} snapshots and {}; {} snapshots remain",
        if args.dry_run { "would remove" } else { "removed" },
        removed.len(),
        describe_files(&[deleted, legacy_files].concat()),
        kept.len()
    );
    Ok(unreadable.is_empty())
}

/// Returns `None` if no `-keep` flag is given.
fn requested_rules(args: &PruneArgs) -> Result<Option<KeepRules>> {
    let counts = [args.keep_last, args.keep_daily, args.keep_weekly, args.keep_monthly];
    let [last, daily, weekly, monthly] = counts.map(Option::unwrap_or_default);
    let within_ns = args.keep_within.as_ref().map_or(Ok(0), |text| parse_period("keep-within", text))?;
    let rules = KeepRules { last, daily, weekly, monthly, within_ns };
    let has_rules = counts.iter().any(Option::is_some) || args.keep_within.is_some();
    if has_rules && args.snapshot.is_some() {
        Err("-snapshot cannot be used with the -keep flags".into())
    } else if !has_rules && (args.snapshot.is_some() || args.delete_unlisted) {
        Ok(None)
    } else if rules == KeepRules::default() {
        Err("nothing would be kept; give -keep-last, -keep-within, -keep-daily, -keep-weekly or \
             -keep-monthly with a value above 0, or -snapshot"
            .into())
    } else {
        Ok(Some(rules))
    }
}

/// Returns the ID of the cluster at `-host`, or `None` without that flag.
fn requested_cluster(args: &PruneArgs) -> Result<Option<u64>> {
    let Login { username, password, unsafe_ssl } = &args.login;
    match args.host.as_deref() {
        None if username.is_empty() && password.is_empty() && !unsafe_ssl => Ok(None),
        None => Err("-username, -password and -unsafeSsl require -host".into()),
        // An unset variable in a script must select neither all clusters nor the local one.
        Some("") => Err("-host is empty; give the address of the cluster whose snapshots to prune".into()),
        Some(_) if args.snapshot.is_some() => Err("-host cannot be used with -snapshot".into()),
        Some(_) if args.delete_unlisted => {
            Err("-host cannot be used with -delete-unlisted, because those files may be any cluster's".into())
        }
        Some(host) => {
            let meta = connect(host, &args.login)
                .and_then(AdminClient::new)
                .and_then(|server| server.metadata_without_users())
                .map_err(|error| error.context("nothing was removed, because the cluster is unknown"))?;
            Ok(Some(meta.cluster_id))
        }
    }
}

/// Returns whether an unfinished prune has removed the snapshot.
fn is_already_removed(repository: &Repository, entries: &[Entry], id: &str) -> Result<bool> {
    let has_it = |entries: &[Entry]| entries.iter().any(|entry| entry.has_id(id));
    let is_pruned = has_it(&repository.pruned_entries()?)
        || Entry::legacy().has_id(id) && repository.storage.stat(legacy::PRUNED_KEY)?.is_some();
    Ok(!has_it(entries) && is_pruned)
}

fn describe_files(objects: &[Object]) -> String {
    format!("{} files ({})", objects.len(), format_size(objects.iter().map(|object| object.bytes).sum()))
}

/// Fails if a snapshot that would be kept lacks a file. An older one may be the last that can be restored.
fn check_present(repository: &Repository, needed: &BTreeMap<String, u64>, objects: &[Object]) -> Result<()> {
    let sizes: BTreeMap<&String, u64> = objects.iter().map(|object| (&object.key, object.bytes)).collect();
    match needed.iter().find(|(key, bytes)| sizes.get(key) != Some(bytes)) {
        None => Ok(()),
        Some((key, _)) => Err(format!(
            "nothing was removed, because {} is missing or has the wrong size; run `tidemarkd backup verify`",
            repository.storage.location(key)
        )
        .into()),
    }
}

/// Returns the keys of the files in the snapshots that this or an unfinished prune removes. The files of a
/// corrupt snapshot are unknown. Also returns a message for each snapshot that may be intact but cannot be
/// read, unless the operator has given it up with `named_id`.
fn released_files(
    repository: &Repository,
    removed: &[Entry],
    pruned: &[Entry],
    named_id: Option<&str>,
) -> (HashSet<String>, Vec<String>) {
    let (mut keys, mut unread) = (HashSet::new(), Vec::new());
    let earlier = pruned.iter().map(|entry| (entry, repository.load_pruned(entry)));
    for (entry, loaded) in removed.iter().map(|entry| (entry, repository.load(entry))).chain(earlier) {
        match loaded {
            Ok(snapshot) => keys.extend(snapshot.files().map(|file| file.key.clone())),
            Err(problem) if problem.may_be_intact() && named_id.is_none_or(|id| !entry.has_id(id)) => {
                unread.push(format!("{}: snapshot {}: {problem}", problem.label(), entry.id));
            }
            Err(problem) => outln!("note: {problem}; the files of that snapshot count as unlisted"),
        }
    }
    (keys, unread)
}

fn select_by_id(repository: &Repository, entries: &[Entry], id: &str, verb: &str) -> Result<Entry> {
    let entry = repository.find(id)?;
    outln!("{verb} snapshot {}", entry.id);
    let load = |it| Some((it, Candidate::from(&repository.load(it).ok()?)));
    let (readable, candidates): (Vec<&Entry>, Vec<_>) = entries.iter().filter_map(load).unzip();
    if let Some(at) = readable.iter().position(|it| **it == entry)
        && let Some(cause) = loss_after(&losses(&candidates), at)
    {
        outln!("note: it may have the last copy of lost points ({cause})");
    }
    Ok(entry)
}

/// Prints whether each snapshot of `cluster`, or of all clusters, is kept. Returns those that no rule keeps.
/// Fails if `cluster` has none.
fn select_by_rules(
    repository: &Repository,
    all: &[Entry],
    rules: KeepRules,
    cluster: Option<u64>,
    verb: &str,
) -> Result<Vec<Entry>> {
    let (mut entries, mut candidates, mut names) = (Vec::new(), Vec::new(), Vec::new());
    for entry in all {
        let snapshot = repository.load(entry).map_err(|problem| {
            let advice = format!("remove that snapshot with -snapshot {}", entry.id);
            format!("nothing was removed, because {}", problem.with_advice(&advice))
        })?;
        if cluster.is_none_or(|id| id == snapshot.meta.cluster_id) {
            entries.push(entry.clone());
            names.push(snapshot.describe());
            candidates.push(Candidate::from(&snapshot));
        }
    }
    if let Some(id) = cluster {
        if entries.is_empty() {
            return Err(format!(
                "nothing was removed, because {} has no snapshot of cluster {id}, to which -host leads; \
                 check the address, and see `tidemarkd backup list`",
                repository.storage.location("")
            )
            .into());
        }
        outln!("pruning cluster {id}; {} snapshots of other clusters stay", all.len() - entries.len());
    }
    let now = ServerClock::local().now_ns();
    verify_last_copies(repository, &entries, &mut candidates, rules, now)?;
    let mut removed = Vec::new();
    for ((entry, name), reasons) in entries.iter().zip(names).zip(reasons_to_keep(&candidates, rules, now)) {
        if reasons.is_empty() {
            outln!("{verb} {name}");
            removed.push(entry.clone());
        } else {
            outln!("keep {name}: {}", reasons.join(", "));
        }
    }
    for Loss { cause, before, .. } in losses(&candidates) {
        // The values that are restored first win.
        let before = Vec::from_iter(before.iter().rev().map(|at| entries[*at].id.as_str())).join(", ");
        outln!(
            "note: a possible loss ({cause}) follows {before}; if the server lacks points, run `tidemarkd \
             restore -host HOST -snapshot ID -database NAME -start TIME -end TIME -skip-expired` with the \
             database and times from SHOW LOSS; once a later backup has all that you need, run `tidemarkd \
             backup prune -snapshot ID`"
        );
    }
    Ok(removed)
}

/// Reads the snapshots that may have the last copy of lost points, if an older one is about to be removed.
/// One with a bad file counts as incomplete, so that the one before it stays too.
fn verify_last_copies(
    repository: &Repository,
    entries: &[Entry],
    candidates: &mut [Candidate],
    rules: KeepRules,
    now: i64,
) -> Result<()> {
    let mut verified = HashSet::new();
    loop {
        let reasons = reasons_to_keep(candidates, rules, now);
        let displaces = |at: &usize| {
            (0..*at)
                .any(|it| reasons[it].is_empty() && candidates[it].cluster_id == candidates[*at].cluster_id)
        };
        let mut last_copies = losses(candidates).into_iter().flat_map(|loss| loss.before).filter(displaces);
        let Some(at) = last_copies.find(|at| verified.insert(*at)) else { return Ok(()) };
        drop(last_copies);
        let snapshot = repository.load(&entries[at])?;
        if let Some(problem) = snapshot.files().find_map(|file| verify_file(&*repository.storage, file).err())
        {
            outln!("note: {problem}, so snapshot {} does not replace older ones", snapshot.id);
            candidates[at].is_complete = false;
        }
    }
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
