//! Converts InfluxDB's metadata to a [`Schema`].

use tidemark_engine::data::DatabaseId;
use tidemark_meta::{Bucket, ContinuousQueryRun, Grant, Privilege, SubscriptionMode, UserInfo, WriteLimits};

use crate::common::metadata::{ContinuousQuery, Database, Delivery, Policy, Schema, Subscription};
use crate::tsm1::meta as influxdb;

/// Returns the objects to import. The source has run its continuous queries until `last_run`, in Unix
/// nanoseconds, if that is known.
pub(super) fn to_schema(metadata: &influxdb::InfluxMeta, last_run: Option<i64>) -> Schema {
    let to_query = |query: &influxdb::ContinuousQuery| ContinuousQuery {
        name: query.name.clone(),
        query: query.query.clone(),
        run: last_run.map(|last_run| ContinuousQueryRun {
            database: DatabaseId(0),
            name: query.name.clone(),
            last_run,
            recompute: Vec::new(),
            replica_ranges: Vec::new(),
            error: String::new(),
            rewind: None,
            catch_up: None,
        }),
    };
    let databases = metadata.databases.iter().map(|database| Database {
        name: database.name.clone(),
        default_policy: database.default_policy.clone(),
        policies: database.policies.iter().map(to_policy).collect(),
        continuous_queries: database.continuous_queries.iter().map(to_query).collect(),
        series_limit: 0,
    });
    let users = metadata.users.iter().map(to_user).collect();
    Schema { databases: databases.collect(), users, ..Schema::default() }
}

fn to_policy(policy: &influxdb::Policy) -> Policy {
    let subscriptions = policy.subscriptions.iter().map(|subscription| Subscription {
        name: subscription.name.clone(),
        delivery: Delivery::Plain(match subscription.mode.as_str() {
            "ANY" => SubscriptionMode::Any,
            _ => SubscriptionMode::All,
        }),
        destinations: subscription.destinations.clone(),
    });
    Policy {
        name: policy.name.clone(),
        duration: policy.duration,
        shard_group_duration: policy.group_duration,
        // Single-node InfluxDB normally has a replication factor of 1. A cluster uses its default instead.
        replica_n: Some(policy.replicas).filter(|&replicas| replicas > 1),
        subscriptions: subscriptions.collect(),
        write_limits: WriteLimits {
            future: policy.future_limit.unwrap_or(0).max(0),
            past: policy.past_limit.unwrap_or(0).max(0),
        },
        bucket: Bucket::Derived,
    }
}

fn to_user(user: &influxdb::User) -> UserInfo {
    let privileges = user.privileges.iter().map(|granted| {
        let privilege = match granted.privilege {
            1 => Privilege::Read,
            2 => Privilege::Write,
            3 => Privilege::All,
            _ => Privilege::None,
        };
        Grant::new(&granted.database, privilege)
    });
    // InfluxDB writes only bcrypt hashes. Any other is replaced with one that is rejected.
    let hash = if user.hash.starts_with("$2") { user.hash.clone() } else { "unknown".to_owned() };
    UserInfo {
        name: user.name.clone(),
        hash,
        admin: user.admin,
        privileges: privileges.collect(),
        tokens: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::{WriteLimits, influxdb, to_schema};

    #[test]
    fn future_and_past_limits_are_imported() {
        // One database with two policies. The first has the protobuf fields 7 and 8.
        let bytes = [0x2a, 8, 0x1a, 4, 0x38, 5, 0x40, 6, 0x1a, 0, 0x48, 0];
        let schema = to_schema(&influxdb::InfluxMeta::read(&bytes).unwrap(), None);
        let limits = Vec::from_iter(schema.databases[0].policies.iter().map(|it| it.write_limits));
        assert_eq!(limits, [WriteLimits { future: 5, past: 6 }, WriteLimits::default()]);
    }
}
