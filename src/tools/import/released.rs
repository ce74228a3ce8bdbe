//! Converts the work directories of releases 0.1.1 and 0.1.2, which have a file for each fact.
//!
//! ```text
//! target                        the cluster's ID; 0.1.2 gave each further one a subdirectory, cluster-ID
//! GROUP-GROUP-START.record      a task's result; 0.1.2 added -SERVER to the name, and the field types
//! GROUP-GROUP-START.txt         its skipped values
//! paused, planned, target-names, import-incomplete     only 0.1.2
//! ```

use std::fs;
use std::path::Path;

use tidemark_client::internal::reports_changed_source;
use tidemark_engine::data::binary::{BinaryCodec, decode_exact};
use tidemark_engine::index::fields::FieldDefinition;

use super::skipped::SkippedFile;
use super::state::{Entry, MeasurementTotals, Progress, TaskId, TaskRecord};
use crate::common::work_dir::WorkDir;
use crate::{Error, Result, failed_to};

/// The fingerprint, totals and losses, and then the notes, size and whether any value is out of range.
type Record = ((u64, Vec<MeasurementTotals>, Vec<String>), (Vec<String>, u64, bool));

/// The sample points and the field types of a task that is done.
type Completion = Option<(Vec<(Vec<u8>, i64, Vec<Vec<u8>>)>, Vec<FieldDefinition>)>;

/// Returns the progress in `dir`, which has these `files`.
pub(super) fn read(dir: &Path, files: &[String]) -> Result<Vec<Entry>> {
    if let Some(name) = files.iter().find(|name| name.starts_with("tidemark-catch-up-")) {
        return Err(format!(
            "an earlier release was interrupted while it computed missed windows; drop the continuous \
             queries that it created, delete {}, and run the command again",
            dir.join(name).display()
        )
        .into());
    }
    let mut entries = Vec::new();
    for path in files.iter().map(|name| dir.join(name)) {
        let has = |name| path.with_file_name(name).exists();
        if let Some(name) = path.file_name().and_then(|it| it.to_str()?.strip_suffix(".record")) {
            let cluster = load(&path.with_file_name("target"))?;
            let task = read_task(cluster, name, &fs::read(&path).map_err(failed_to("read", &path))?);
            entries.push(task.ok_or_else(|| corrupt(&path))?);
        } else if path.ends_with("target") {
            let paused: Vec<(u64, u64)> = load_or_default(&path.with_file_name("paused"))?;
            let progress = Progress {
                names: load_or_default(&path.with_file_name("target-names"))?,
                planned: load_or_default::<(u64, _)>(&path.with_file_name("planned"))?.1,
                paused: paused.into_iter().map(|(_, policy)| policy).collect(),
                // 0.1.1 listed no policies. This log shows a stopped server, where it paused none.
                may_have_paused: !has("paused") && !has("server.log"),
                may_have_imported: match has("paused") {
                    true => !has("import-incomplete"),
                    false => files.iter().any(|name| name.ends_with(".record")),
                },
                ..Progress::default()
            };
            entries.push(Entry::Progress(load(&path)?, progress));
        }
    }
    Ok(entries)
}

/// Moves the skipped values out of the work directory, before the converted files are deleted.
pub(super) fn save_skipped(work: &WorkDir, skipped: &mut SkippedFile) -> Result<()> {
    let mut lists = WorkDir::peek(work.path())?.into_iter().filter(|name| name.ends_with(".txt"));
    lists.try_for_each(|name| skipped.take(&work.path().join(name)))
}

fn read_task(cluster: u64, name: &str, bytes: &[u8]) -> Option<Entry> {
    let mut parts = name.split('-');
    let mut next = |radix| u64::from_str_radix(parts.next()?, radix).ok();
    let id = TaskId {
        cluster,
        source_group: next(10)?,
        target_group: next(10)?,
        start: next(16)? as i64,
        server: next(16),
    };
    let without_types = |_| decode_exact::<Record>(bytes).map(|record| (record, Some(Default::default())));
    let (((fingerprint, measurements, data_loss_messages), (notes, _, has_out_of_range)), completion) =
        decode_exact::<(Record, Completion)>(bytes).or_else(without_types).ok()?;
    let record = TaskRecord {
        is_done: completion.is_some(),
        may_differ: notes.iter().any(|note| reports_changed_source(note)),
        fingerprint,
        measurements,
        field_checksum: None,
        types: completion.unwrap_or_default().1,
        data_loss_messages,
        notes,
        has_out_of_range,
    };
    Some(Entry::Task(id, record))
}

fn load<T: BinaryCodec>(path: &Path) -> Result<T> {
    decode_exact(&fs::read(path).map_err(failed_to("read", path))?).map_err(|_| corrupt(path))
}

fn load_or_default<T: BinaryCodec + Default>(path: &Path) -> Result<T> {
    if path.exists() { load(path) } else { Ok(T::default()) }
}

fn corrupt(path: &Path) -> Error {
    format!(
        "{} is corrupt; restore it, or use another -work, which brings deleted points back",
        path.display()
    )
    .into()
}
