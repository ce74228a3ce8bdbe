//! `tidemarkd backup list`.

use serde_json::{Value, json};
use tidemark_cli::server::ListArgs;
use tidemark_cli::{errln, outln};
use tidemark_model::TimeRange;

use super::keep::{Candidate, loss_after, losses};
use crate::Result;
use crate::common::table::print_table;
use crate::common::units::{format_size, format_time};
use crate::repository::Repository;
use crate::repository::snapshot::Snapshot;
use crate::storage::Access;

/// Prints the snapshots. Returns whether all of them are readable.
pub fn list_snapshots(args: &ListArgs) -> Result<bool> {
    let repository = Repository::open(&args.dir, Access::Read)?;
    let (entries, mut objects, mut candidates) = (repository.entries()?, Vec::new(), Vec::new());
    let mut rows = vec![["ID", "TIME", "SIZE", "STATE", "CLUSTER", "SOURCE", "SCOPE"].map(str::to_owned)];
    for entry in &entries {
        match repository.load(entry) {
            Err(problem) => errln!("{}: snapshot {}: {problem}", problem.label(), entry.id),
            Ok(snapshot) => {
                objects.push(to_json(&snapshot));
                rows.push(to_row(&snapshot));
                candidates.push(Candidate::from(&snapshot));
            }
        }
    }
    let losses = losses(&candidates);
    for (at, (object, [_, _, _, state, ..])) in objects.iter_mut().zip(&mut rows[1..]).enumerate() {
        let cause = loss_after(&losses, at);
        object["before_loss"] = json!(cause);
        state.extend(cause.map(|_| ", before a loss"));
    }
    let is_readable = objects.len() == entries.len();
    match args.json {
        true => outln!("{:#}", Value::Array(objects)),
        false => print_table(&rows),
    }
    Ok(is_readable)
}

fn to_row(snapshot: &Snapshot) -> [String; 7] {
    [
        snapshot.id.clone(),
        format_time(snapshot.rounded_time()),
        format_size(snapshot.bytes()),
        if snapshot.is_complete() { "complete" } else { "incomplete" }.to_owned(),
        snapshot.meta.cluster_id.to_string(),
        snapshot.source.clone(),
        snapshot.scope.to_string(),
    ]
}

fn to_json(snapshot: &Snapshot) -> Value {
    let (scope, bound) = (&snapshot.scope, |time, open| (time != open).then(|| format_time(time)));
    json!({
        "id": snapshot.id,
        "time": format_time(snapshot.time),
        "source": snapshot.source,
        "cluster": snapshot.meta.cluster_id.to_string(),
        "database": scope.database,
        "retention_policy": scope.policy,
        "start": bound(scope.time.start, TimeRange::ALL.start),
        "end": bound(scope.time.end, TimeRange::ALL.end),
        "databases": snapshot.meta.databases.iter().map(|database| &database.name).collect::<Vec<_>>(),
        "complete": snapshot.is_complete(),
        "bytes": snapshot.bytes(),
    })
}
