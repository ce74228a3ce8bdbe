//! Converts Tidemark's data and metadata to InfluxDB 1.x formats, for exports and portable backups.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::{Component, Path};

use futures_lite::future::block_on;
use tidemark_cli::outln;
use tidemark_engine::data::{ShardGroupId, ShardRef};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_meta::{ClusterMeta, Privilege, SubscriptionMode};

use super::metadata::{describe_bucket, describe_tokens};
use super::tsm1_files;
use crate::repository::legacy::shard_dir;
use crate::repository::scope::{Group, policies};
use crate::tsm1::meta as influxdb;
use crate::{Error, ErrorKind, Result, failed_to};

/// The bcrypt cost that influxd uses.
const BCRYPT_COST: u32 = 10;

/// Validates a database or retention policy name for use as a directory name. The server rejects names that
/// are paths, but a corrupt backup may contain one that escapes the output directory.
fn directory_name(name: &str) -> Result<&str> {
    match Path::new(name).components().next() {
        Some(Component::Normal(first)) if first == name => Ok(name),
        _ => Err(format!("the metadata has an invalid name: {name:?}").into()),
    }
}

#[derive(Default)]
pub(crate) struct Written {
    /// The database, name and number of values of each retention policy.
    pub values: Vec<(String, String, u64)>,
    /// A message for each corrupt shard group, and each field that lacks the values of one of its types.
    pub left_out: Vec<(ShardGroupId, String)>,
}

/// Writes InfluxDB TSM files for each shard group under `dir`. `disk` has the layout of a data directory.
pub(crate) fn write_tsm_files(meta: &ClusterMeta, disk: &BlockingDisk, dir: &Path) -> Result<Written> {
    let mut written = Written::default();
    for (database, policy) in policies(meta) {
        let mut value_count = 0;
        for info in policy.live_groups() {
            let shards = info.shards.iter().map(|it| shard_dir(ShardRef { group: info.id, shard: it.id }));
            let (database_dir, policy_dir) = (directory_name(&database.name)?, directory_name(&policy.name)?);
            let output_dir = dir.join(format!("data/{database_dir}/{policy_dir}/{}", info.id));
            fs::create_dir_all(&output_dir).map_err(failed_to("create directory", &output_dir))?;
            let problems = match block_on(tsm1_files::write(disk, &Vec::from_iter(shards), &output_dir)) {
                Ok((count, hidden)) => {
                    value_count += count;
                    hidden.iter().map(describe_hidden).collect()
                }
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    fs::remove_dir_all(&output_dir).map_err(failed_to("delete", &output_dir))?;
                    vec![format!("{error}; `tidemarkd inspect export` has its readable points")]
                }
                Err(error) => return Err(error),
            };
            let group = Group { database, policy, info };
            written.left_out.extend(problems.iter().map(|it| (info.id, format!("{group}: {it}"))));
        }
        written.values.push((database.name.clone(), policy.name.clone(), value_count));
    }
    Ok(written)
}

fn describe_hidden(FieldDefinition { measurement, field, field_type }: &FieldDefinition) -> String {
    let [measurement, field] = [measurement, field].map(|it| String::from_utf8_lossy(it));
    format!(
        "the {} values of field {field:?} of {measurement:?}, because InfluxDB allows one type per shard; \
         `tidemarkd inspect export` has them",
        field_type.name()
    )
}

/// Describes the metadata that InfluxDB has no equivalent for. `APPEND` becomes no privilege, because `WRITE`
/// would allow deletes.
pub(crate) fn left_out_metadata(meta: &ClusterMeta) -> Vec<String> {
    let mut objects = Vec::new();
    for user in meta.users.iter() {
        objects.extend((!user.tokens.is_empty()).then(|| describe_tokens(&user.name, user.tokens.len())));
        let grants = user.privileges.iter().filter(|grant| grant.is_append);
        objects.extend(
            grants.map(|it| format!("the APPEND privilege of user {} on {}", user.name, it.database)),
        );
    }
    let buckets = meta.imported_buckets().map(|(found, _)| found);
    objects.extend(buckets.map(|(database, it)| describe_bucket(&database.name, &it.name, &it.bucket)));
    let limited = meta.databases.iter().filter(|database| database.series_limit.max != 0);
    objects.extend(limited.map(|database| format!("the series limit of {}", database.name)));
    let ids = meta.durable_subscriptions().map(|(_, _, subscription)| subscription.id);
    objects.extend(ids.map(|id| format!("durable subscription {}", meta.subscription_name(id))));
    objects.into_iter().map(|object| object + ", which InfluxDB's format cannot hold").collect()
}

/// Converts the metadata to InfluxDB's format. Prints the users whose passwords influxd cannot verify.
pub(crate) fn to_influxdb_meta(meta: &ClusterMeta) -> Result<influxdb::InfluxMeta> {
    let (mut users, mut locked_users) = (Vec::new(), Vec::new());
    for user in meta.users.iter() {
        let mut hash = user.hash.clone();
        if !hash.starts_with("$2") {
            locked_users.push(user.name.as_str());
            // Hash a random password, which locks the account.
            let password: [u8; 32] = std::array::from_fn(|at| RandomState::new().hash_one(at) as u8 | 1);
            hash = bcrypt::hash(password, BCRYPT_COST).map_err(Error::other)?;
        }
        let privileges = user.privileges.iter().map(|grant| influxdb::Privilege {
            database: grant.database.clone(),
            privilege: match grant.privilege {
                Privilege::None => 0,
                Privilege::Read => 1,
                Privilege::Write => 2,
                Privilege::All => 3,
            },
        });
        users.push(influxdb::User {
            name: user.name.clone(),
            hash,
            admin: user.admin,
            privileges: privileges.collect(),
        });
    }
    if !locked_users.is_empty() {
        let names = locked_users.join(", ");
        outln!(
            "influxd cannot verify the passwords of these users, so this copy locks them; set new passwords \
             in any server that loads it: {names}"
        );
    }
    let databases = meta.databases.iter().map(|database| influxdb::Database {
        name: database.name.clone(),
        default_policy: database.default_retention_policy.clone(),
        policies: database.retention_policies.iter().map(|policy| to_influxdb_policy(policy)).collect(),
        continuous_queries: database
            .continuous_queries
            .iter()
            .map(|query| influxdb::ContinuousQuery { name: query.name.clone(), query: query.query.clone() })
            .collect(),
    });
    Ok(influxdb::InfluxMeta {
        term: 1,
        index: meta.index,
        cluster_id: meta.cluster_id,
        databases: databases.collect(),
        users,
        last_node_id: 0,
        last_group_id: meta.last_shard_group_id,
        last_shard_id: meta.last_shard_group_id,
    })
}

/// Converts a retention policy. Each shard group gets a single shard with the group's id.
fn to_influxdb_policy(policy: &tidemark_meta::RetentionPolicyInfo) -> influxdb::Policy {
    let groups = policy.live_groups().map(|group| influxdb::Group {
        id: group.id.0,
        start: group.start,
        end: group.end,
        deleted_at: 0,
        shards: vec![influxdb::Shard { id: group.id.0 }],
    });
    let subscriptions = policy.subscriptions.iter().map(|subscription| influxdb::Subscription {
        name: subscription.name.clone(),
        mode: match subscription.mode {
            SubscriptionMode::All => "ALL".to_owned(),
            SubscriptionMode::Any => "ANY".to_owned(),
        },
        destinations: subscription.destinations.clone(),
    });
    influxdb::Policy {
        name: policy.name.clone(),
        duration: policy.duration,
        group_duration: policy.shard_group_duration,
        replicas: policy.replica_n,
        groups: groups.collect(),
        subscriptions: subscriptions.collect(),
        future_limit: Some(policy.write_limits.future).filter(|limit| *limit > 0),
        past_limit: Some(policy.write_limits.past).filter(|limit| *limit > 0),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::common::fixtures::group;
    use crate::repository::fixtures::meta;

    #[test]
    fn corrupt_shard_group_is_left_out() {
        let (mut meta, group) = (meta("a1.r2"), group());
        let (input, output) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let shard = input.path().join(shard_dir(ShardRef { group: group.id, shard: group.shards[0].id }));
        fs::create_dir_all(&shard).unwrap();
        fs::write(shard.join("manifest"), [0xff; 4096]).unwrap();
        let database = Arc::make_mut(&mut meta.databases[0]);
        Arc::make_mut(&mut database.retention_policies[0]).shard_groups.insert(Arc::new(group));
        let written = write_tsm_files(&meta, &BlockingDisk::new(input.path()), output.path()).unwrap();
        let [(_, problem)] = &written.left_out[..] else { panic!("{:?}", written.left_out) };
        assert!(problem.ends_with("`tidemarkd inspect export` has its readable points"), "{problem}");
    }
}
