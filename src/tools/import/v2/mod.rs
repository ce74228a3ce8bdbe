//! Reads InfluxDB 2 as a source. Its engine is a 1.x directory whose databases are named by bucket ID, so
//! this module lists it as one, renames the databases, and adds the users.
//!
//! ```text
//! files.rs    finds the directories
//! backups.rs  lists the output of `influx backup`
//! bolt.rs     reads the file that holds the metadata, and catalog.rs its records
//! names.rs    makes each bucket a retention policy
//! access.rs   makes each token a user, and plans the grants
//! ```

pub(super) mod access;
mod backups;
mod bolt;
mod catalog;
pub(super) mod files;
mod names;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidemark_cli::server::{ImportArgs, PartialGrants};
use tidemark_influxql::duration::format_duration_go;
use tidemark_meta::{ClusterMeta, UserInfo};

use self::access::Access;
use self::backups::Backups;
use self::catalog::{Bucket, Catalog, Id};
use self::files::{Files, read_bolt_file};
use self::names::{AUTOGEN, Placement};
use super::directory;
use super::inventory::{Inventory, ListedShard, location};
use super::metadata::to_schema;
use super::source::Source;
use crate::common::metadata::Schema;
use crate::common::plan::{Line, Plan};
use crate::tsm1::meta::{Database, InfluxMeta, Policy};
use crate::{Result, failed_to};

/// Maximum number of names in a line of the plan.
const NAMES_SHOWN: usize = 20;

pub(super) fn open(files: &Files, args: &ImportArgs, plan: &mut Plan) -> Result<Source> {
    let read = |path: &std::path::Path| {
        let advice = "if it is damaged, import the output of `influx backup`, or an earlier copy";
        Catalog::read(&read_bolt_file(path)?).map_err(|error| failed_to("read", path)(error).advice(advice))
    };
    let (selection, inventory) = match files {
        Files::Server { bolt, engine } => {
            let selection = Selection::new(read(bolt)?, args.org.as_deref(), None, plan)?;
            let ignored = Vec::from_iter(selection.ignored.iter().map(Id::to_string));
            let inventory =
                directory::list_engine(engine, selection.catalog.storage.clone(), bolt, &ignored)?;
            (selection, inventory)
        }
        Files::Backups(dir) => {
            let backups = Backups::open(dir)?;
            let selection =
                Selection::new(read(backups.bolt_file())?, args.org.as_deref(), Some(&backups), plan)?;
            let inventory = backups.list(selection.catalog.storage.clone(), &selection.ignored);
            (selection, inventory)
        }
    };
    let inventory = selection.rename(inventory, plan);
    plan.push(Line::Source, inventory.describe(&args.source));
    let mut source = inventory.into_source();
    let unusable = if args.ignore_missing { Line::LeftOut } else { Line::Missing };
    source.access = Some(selection.complete(&mut source.schema, args.partial_grants, unusable));
    Ok(source)
}

/// Returns the databases and the users that an import with `-partial-grants skip` takes from a Bolt file into
/// an empty server. It does no I/O, so tests can call it for many inputs.
pub fn read_influxdb2_metadata(bolt: &[u8]) -> Result<(InfluxMeta, Vec<UserInfo>)> {
    let plan = &mut Plan::default();
    let selection = Selection::new(Catalog::read(bolt)?, None, None, plan)?;
    let metadata = selection.metadata(plan);
    let mut schema = to_schema(&metadata, None);
    let access = selection.complete(&mut schema, Some(PartialGrants::Skip), Line::Missing);
    access.plan(&mut schema, &ClusterMeta::default(), plan);
    Ok((metadata, schema.users))
}

/// The buckets to import, with their names.
struct Selection {
    catalog: Catalog,
    /// All buckets of the selected organizations, so that the names do not depend on what a backup holds.
    placements: Vec<Placement>,
    /// The buckets whose files are left out on purpose. Those of an unknown bucket are reported as unlisted.
    ignored: BTreeSet<Id>,
}

impl Selection {
    /// `organization` is a name or an ID. Lists what is left out in `plan`.
    fn new(
        catalog: Catalog,
        organization: Option<&str>,
        backups: Option<&Backups>,
        plan: &mut Plan,
    ) -> Result<Self> {
        let organization = organization.map(|text| find_organization(&catalog, text)).transpose()?;
        let (selected, others): (Vec<&Bucket>, Vec<_>) =
            catalog.buckets.iter().partition(|it| organization.is_none_or(|id| id == it.organization));
        plan.extend(Line::Conflict, names::collisions(&selected, &catalog));
        let placements = names::place(&selected, &catalog.mappings)?;
        let absent = selected.iter().copied().filter(|it| backups.is_some_and(|all| !all.has_bucket(it.id)));
        let mut ignored = BTreeSet::new();
        for (kind, buckets) in [
            ("system buckets", Vec::from_iter(&catalog.system_buckets)),
            ("buckets of other organizations", others),
            ("buckets that no backup has", absent.collect()),
        ] {
            plan.extend(Line::LeftOut, describe(kind, buckets.iter().map(|it| &it.name)));
            ignored.extend(buckets.iter().map(|it| it.id));
        }
        let mut deleted = backups.map(Backups::former_buckets).unwrap_or_default();
        deleted.retain(|id| !ignored.contains(id) && selected.iter().all(|it| it.id != *id));
        plan.extend(Line::LeftOut, describe("deleted buckets that older backups have", deleted.iter()));
        ignored.extend(deleted);
        let id = organization.map(|id| id.to_string());
        for (kind, objects) in &catalog.others {
            let own = objects
                .iter()
                .filter(|it| id.is_none() || it.organization.is_none() || it.organization == id);
            plan.extend(Line::LeftOut, describe(kind, own.map(|it| &it.name)));
        }
        Ok(Self { catalog, placements, ignored })
    }

    fn imported(&self) -> impl Iterator<Item = &Placement> {
        self.placements.iter().filter(|it| !self.ignored.contains(&it.id()))
    }

    /// Returns the metadata with a retention policy for each imported bucket, and with nothing else.
    fn metadata(&self, plan: &mut Plan) -> InfluxMeta {
        let Catalog { storage, buckets, .. } = &self.catalog;
        let buckets = BTreeMap::from_iter(buckets.iter().map(|it| (it.id, it)));
        let stored = BTreeMap::from_iter(storage.databases.iter().map(|it| (&it.name, &it.policies)));
        let mut databases = BTreeMap::<&str, Database>::new();
        for placement in self.imported() {
            let Some(bucket) = buckets.get(&placement.id()) else { continue };
            let stored =
                stored.get(&bucket.id.to_string()).and_then(|it| it.iter().find(|it| it.name == AUTOGEN));
            let database = databases.entry(&placement.database).or_default();
            database.name.clone_from(&placement.database);
            if placement.is_default {
                database.default_policy.clone_from(&placement.policy);
            }
            database.policies.push(Policy {
                name: placement.policy.clone(),
                duration: retention(bucket, stored, plan),
                group_duration: stored.map_or(bucket.shard_group_duration, |it| it.group_duration),
                groups: stored.map(|it| it.groups.clone()).unwrap_or_default(),
                ..Policy::default()
            });
            plan.extend(Line::Note, placement.lost_addresses());
        }
        let (databases, &InfluxMeta { cluster_id, last_shard_id, .. }) =
            (databases.into_values().collect(), storage);
        InfluxMeta { cluster_id, databases, last_shard_id, ..InfluxMeta::default() }
    }

    /// Replaces the bucket IDs in an inventory with the names in Tidemark.
    fn rename(&self, inventory: Inventory, plan: &mut Plan) -> Inventory {
        let (mut locations, mut ids) = (BTreeMap::new(), BTreeMap::new());
        for placement @ Placement { database, policy, .. } in self.imported() {
            locations.insert(location(&placement.id().to_string(), AUTOGEN), location(database, policy));
            ids.insert((database.clone(), policy.clone()), placement.id().to_string());
        }
        let rename = |old: String| locations.get(&old).cloned().unwrap_or(old);
        let shards =
            inventory.shards.into_iter().map(|((old, id), shard)| ((rename(old), id), shard)).collect();
        let explain = inventory.explain_absence;
        let explain_absence = Box::new(move |shard: ListedShard<'_>| {
            let id = ids.get(&(shard.database.to_owned(), shard.policy.to_owned()));
            explain(ListedShard {
                database: id.map_or(shard.database, String::as_str),
                policy: AUTOGEN,
                ..shard
            })
        });
        Inventory { metadata: self.metadata(plan), shards, explain_absence, ..inventory }
    }

    /// Adds the buckets and the users to `schema`. The result adds the grants, which depend on the target.
    fn complete(self, schema: &mut Schema, choice: Option<PartialGrants>, unusable: Line) -> Access {
        let buckets = BTreeMap::from_iter(self.imported().map(|it| ((&it.database, &it.policy), &it.bucket)));
        for database in &mut schema.databases {
            for policy in &mut database.policies {
                let bucket = buckets.get(&(&database.name, &policy.name)).map(|it| Arc::new((*it).clone()));
                policy.bucket = bucket.map(tidemark_meta::Bucket::Imported).unwrap_or_default();
            }
        }
        let access = Access {
            imported: self.imported().map(Placement::id).collect(),
            organizations: self.catalog.buckets.iter().map(|it| (it.id, it.organization)).collect(),
            credentials: self.catalog.credentials,
            placements: self.placements,
            choice,
            unusable,
        };
        schema.users = access.users();
        access
    }
}

fn find_organization(catalog: &Catalog, name_or_id: &str) -> Result<Id> {
    let all = catalog.organizations.iter();
    let found =
        all.clone().find(|it| it.0.to_string() == name_or_id).or(all.clone().find(|it| it.1 == name_or_id));
    found.map(|it| *it.0).ok_or_else(|| {
        let names = Vec::from_iter(all.map(|it| it.1.as_str())).join(", ");
        format!("the source has no organization {name_or_id:?}; its organizations are: {names}").into()
    })
}

/// Returns how long a bucket keeps its points. InfluxDB stores that twice; the longer period deletes less.
fn retention(bucket: &Bucket, stored: Option<&Policy>, plan: &mut Plan) -> i64 {
    let [shown, enforced] =
        [bucket.retention_period, stored.map_or(bucket.retention_period, |it| it.duration)];
    let longer = if shown <= 0 || enforced <= 0 { 0 } else { shown.max(enforced) };
    if shown != enforced {
        let [shown, enforced, longer] = [shown, enforced, longer].map(format_duration_go);
        let periods = format!("the retention periods {shown} and {enforced}");
        plan.push(Line::Note, format!("bucket {} has {periods}, and gets {longer}", bucket.name));
    }
    longer
}

/// Lists the objects of one `kind`, if there are any.
fn describe(kind: &str, names: impl Iterator<Item = impl ToString>) -> Option<String> {
    let names = Vec::from_iter(names.map(|it| format!("{:?}", it.to_string())));
    let more = if names.len() > NAMES_SHOWN { ", ..." } else { "" };
    let shown = names[..names.len().min(NAMES_SHOWN)].join(", ");
    (!names.is_empty()).then(|| format!("{kind} ({}): {shown}{more}", names.len()))
}
