//! Format 5: the legacy encoding, followed by one Protocol Buffers message with everything added since.
//!
//! ```text
//! 5 · length · metadata in format 3 or 4 · length · TaggedFields
//! ```
//!
//! It is written only if the message is not empty, so earlier releases can read whatever uses no new feature.
//! The codec does not check the cluster's feature level: no command sets a field below it.
//!
//! Unknown tags are an error. A node that dropped a field would diverge from the others, and a restore would
//! lose it without notice.

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use prost::Message;
use tidemark_engine::data::ShardGroupId;
use tidemark_engine::data::binary::{self, BinaryCodec, Malformed};

use crate::bucket::{Bucket, BucketMapping, ImportedBucket};
use crate::data::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo};
use crate::durable_subscription::{DurableSubscription, SubscriptionId};
use crate::feature::Feature;
use crate::series_limit::{SeriesLimit, Stop};
use crate::users::{Grant, Privilege, TokenHash, TokenInfo, UserInfo};

/// The metadata that format 4 lacks. **Add new fields here**, and to the three functions below, as "Adding a
/// field" in `docs/internals/formats/meta.md` describes. Never reuse a tag.
#[derive(Clone, PartialEq, Message)]
pub(super) struct TaggedFields {
    #[prost(message, repeated, tag = "1")]
    tokens: Vec<UserTokens>,
    #[prost(message, repeated, tag = "2")]
    append_grants: Vec<AppendGrant>,
    #[prost(message, repeated, tag = "3")]
    series_limits: Vec<DatabaseLimit>,
    #[prost(message, repeated, tag = "4")]
    subscriptions: Vec<PolicySubscription>,
    #[prost(message, repeated, tag = "5")]
    buckets: Vec<PolicyBucket>,
    #[prost(uint64, tag = "6")]
    last_forced_removal: u64,
    #[prost(message, repeated, tag = "7")]
    fingerprints: Vec<GroupFingerprint>,
}

#[derive(Clone, PartialEq, Message)]
struct GroupFingerprint {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(fixed64, tag = "2")]
    fingerprint: u64,
}

#[derive(Clone, PartialEq, Message)]
struct UserTokens {
    #[prost(string, tag = "1")]
    user: String,
    #[prost(message, repeated, tag = "2")]
    tokens: Vec<Token>,
}

#[derive(Clone, PartialEq, Message)]
struct Token {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bytes = "vec", tag = "2")]
    sha256: Vec<u8>,
    #[prost(int64, tag = "3")]
    created_at: i64,
    #[prost(int64, optional, tag = "4")]
    expires_at: Option<i64>,
}

/// Marks a grant that the legacy part lists without privileges.
#[derive(Clone, PartialEq, Message)]
struct AppendGrant {
    #[prost(string, tag = "1")]
    user: String,
    #[prost(string, tag = "2")]
    database: String,
}

#[derive(Clone, PartialEq, Message)]
struct DatabaseLimit {
    #[prost(uint64, tag = "1")]
    database: u64,
    #[prost(uint64, tag = "2")]
    max: u64,
    #[prost(message, repeated, tag = "3")]
    stops: Vec<StoppedMeasurement>,
}

#[derive(Clone, PartialEq, Message)]
struct StoppedMeasurement {
    #[prost(bytes = "vec", tag = "1")]
    measurement: Vec<u8>,
    #[prost(bytes = "vec", optional, tag = "2")]
    tag: Option<Vec<u8>>,
    #[prost(uint64, tag = "3")]
    series: u64,
    #[prost(uint64, repeated, tag = "4")]
    groups: Vec<u64>,
    #[prost(int64, tag = "5")]
    groups_until: i64,
}

#[derive(Clone, PartialEq, Message)]
struct PolicySubscription {
    #[prost(uint64, tag = "1")]
    policy: u64,
    #[prost(uint64, tag = "2")]
    id: u64,
    #[prost(string, tag = "3")]
    name: String,
    #[prost(string, repeated, tag = "4")]
    destinations: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct PolicyBucket {
    #[prost(uint64, tag = "1")]
    policy: u64,
    /// Absent for [`Bucket::Plain`].
    #[prost(message, optional, tag = "2")]
    imported: Option<StoredBucket>,
}

#[derive(Clone, PartialEq, Message)]
struct StoredBucket {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(message, repeated, tag = "3")]
    mappings: Vec<StoredMapping>,
    #[prost(message, required, tag = "4")]
    origin: StoredMapping,
}

#[derive(Clone, PartialEq, Message)]
struct StoredMapping {
    #[prost(string, tag = "1")]
    database: String,
    #[prost(string, tag = "2")]
    policy: String,
}

impl Fields for TaggedFields {
    fn of(meta: &ClusterMeta, level: u32) -> Self {
        let knows = |feature: Feature| level >= feature.level();
        let users = |feature| meta.users.iter().filter(move |_| knows(feature));
        let databases = meta.databases.iter().filter(|_| knows(Feature::SeriesLimits));
        let subscriptions = PolicySubscription::all_of(meta).filter(|_| knows(Feature::DurableSubscriptions));
        let policies = meta.policies().filter(|_| knows(Feature::Buckets));
        Self {
            tokens: users(Feature::Tokens).filter_map(|user| UserTokens::of(user)).collect(),
            append_grants: users(Feature::AppendGrants).flat_map(|user| AppendGrant::all_of(user)).collect(),
            series_limits: databases.filter_map(|database| DatabaseLimit::of(database)).collect(),
            subscriptions: subscriptions.collect(),
            buckets: policies.filter_map(|policy| PolicyBucket::of(policy)).collect(),
            last_forced_removal: if knows(Feature::ForcedRemovals) { meta.last_forced_removal } else { 0 },
            fingerprints: GroupFingerprint::all_of(meta).filter(|_| knows(Feature::SkippedIds)).collect(),
        }
    }

    fn into_restorable(self) -> Self {
        let Self { tokens, append_grants, mut series_limits, subscriptions, buckets, .. } = self;
        series_limits.iter_mut().for_each(|limit| limit.stops.clear());
        Self { tokens, append_grants, series_limits, subscriptions, buckets, ..Self::default() }
    }

    fn add_to(self, meta: &mut ClusterMeta) -> Result<(), Malformed> {
        let Self {
            tokens,
            append_grants,
            series_limits,
            subscriptions,
            buckets,
            last_forced_removal,
            fingerprints,
        } = self;
        meta.last_forced_removal = last_forced_removal;
        GroupFingerprint::add_all_to(fingerprints, meta)?;
        let users = meta.users.edit().iter_mut().map(|user| (user.name.clone(), Arc::make_mut(user)));
        let (mut users, mut hashes) = (HashMap::<_, _>::from_iter(users), HashSet::new());
        for entry in tokens {
            let user = users.get_mut(&entry.user).ok_or(Malformed("tokens of an unknown user"))?;
            entry.add_to(user, &mut hashes)?;
        }
        for AppendGrant { user, database } in append_grants {
            let mut grants = users.get_mut(&user).into_iter().flat_map(|user| &mut user.privileges);
            let grant = grants.find(|grant| **grant == Grant::new(&database, Privilege::None));
            grant.ok_or(Malformed("invalid APPEND grant"))?.is_append = true;
        }
        drop(users);
        series_limits.into_iter().try_for_each(|limit| limit.add_to(meta))?;
        PolicyBucket::add_all_to(buckets, meta)?;
        subscriptions.into_iter().try_for_each(|subscription| subscription.add_to(meta))
    }
}

impl GroupFingerprint {
    fn all_of(meta: &ClusterMeta) -> impl Iterator<Item = Self> {
        let groups = meta.policies().flat_map(|policy| policy.shard_groups.iter());
        groups.filter(|it| it.fingerprint != 0).map(|it| Self { group: it.id.0, fingerprint: it.fingerprint })
    }

    fn add_all_to(entries: Vec<Self>, meta: &mut ClusterMeta) -> Result<(), Malformed> {
        let mut entries = HashMap::<_, _>::from_iter(entries.iter().map(|it| (it.group, it.fingerprint)));
        let policies = meta.databases.iter_mut().flat_map(|it| &mut Arc::make_mut(it).retention_policies);
        for groups in policies.map(|policy| &mut Arc::make_mut(policy).shard_groups) {
            for id in Vec::from_iter(groups.iter().map(|group| group.id)) {
                if let Some(fingerprint) = entries.remove(&id.0)
                    && let Some(group) = groups.get_mut(id)
                {
                    group.fingerprint = fingerprint;
                }
            }
        }
        if entries.is_empty() { Ok(()) } else { Err(Malformed("fingerprint of an unknown shard group")) }
    }
}

impl UserTokens {
    fn of(user: &UserInfo) -> Option<Self> {
        let tokens = user.tokens.iter().map(|token| Token {
            name: token.name.clone(),
            sha256: token.hash.0.to_vec(),
            created_at: token.created_at,
            expires_at: token.expires_at,
        });
        (!user.tokens.is_empty()).then(|| Self { user: user.name.clone(), tokens: tokens.collect() })
    }

    /// `hashes` has those of all tokens so far.
    fn add_to(self, user: &mut UserInfo, hashes: &mut HashSet<TokenHash>) -> Result<(), Malformed> {
        let names: HashSet<_> = self.tokens.iter().map(|token| &token.name).collect();
        if names.len() < self.tokens.len() || !user.tokens.is_empty() {
            return Err(Malformed("duplicate token"));
        }
        drop(names);
        for Token { name, sha256, created_at, expires_at } in self.tokens {
            let hash = TokenHash(sha256.try_into().map_err(|_| Malformed("invalid token hash"))?);
            if !hashes.insert(hash) {
                return Err(Malformed("duplicate token"));
            }
            user.tokens.push(Arc::new(TokenInfo { name, hash, created_at, expires_at }));
        }
        Ok(())
    }
}

impl AppendGrant {
    fn all_of(user: &UserInfo) -> impl Iterator<Item = Self> {
        let grants = user.privileges.iter().filter(|grant| grant.is_append);
        grants.map(|grant| Self { user: user.name.clone(), database: grant.database.clone() })
    }
}

impl DatabaseLimit {
    fn of(database: &DatabaseInfo) -> Option<Self> {
        let SeriesLimit { max, stops } = &database.series_limit;
        let stops = stops.iter().cloned();
        let stops = stops.map(|Stop { measurement, tag, series, groups, groups_until }| StoppedMeasurement {
            measurement,
            tag,
            series,
            groups: groups.iter().map(|group| group.0).collect(),
            groups_until,
        });
        (*max != 0).then(|| Self { database: database.id.0, max: *max, stops: stops.collect() })
    }

    fn add_to(self, meta: &mut ClusterMeta) -> Result<(), Malformed> {
        let database = meta.databases.iter_mut().find(|database| database.id.0 == self.database);
        let database = database.filter(|database| database.series_limit.max == 0 && self.max != 0);
        let stops = self.stops.into_iter();
        let stops = stops.map(|StoppedMeasurement { measurement, tag, series, groups, groups_until }| Stop {
            measurement,
            tag,
            series,
            groups: groups.into_iter().map(ShardGroupId).collect(),
            groups_until,
        });
        Arc::make_mut(database.ok_or(Malformed("invalid series limit"))?).series_limit =
            SeriesLimit { max: self.max, stops: stops.collect() };
        Ok(())
    }
}

impl PolicySubscription {
    fn all_of(meta: &ClusterMeta) -> impl Iterator<Item = Self> {
        meta.durable_subscriptions().map(|(_, policy, subscription)| {
            let DurableSubscription { id, name, destinations } = subscription.clone();
            Self { policy: policy.id.0, id: id.0, name, destinations }
        })
    }

    fn add_to(self, meta: &mut ClusterMeta) -> Result<(), Malformed> {
        let Self { policy, id, name, destinations } = self;
        let is_unique = meta.durable_subscription(SubscriptionId(id)).is_none();
        let mut policies = meta.databases.iter_mut().flat_map(|it| &mut Arc::make_mut(it).retention_policies);
        let policy =
            policies.find(|it| it.id.0 == policy).filter(|it| is_unique && !it.has_subscription(&name));
        let policy = Arc::make_mut(policy.ok_or(Malformed("invalid durable subscription"))?);
        policy.durable_subscriptions.push(DurableSubscription { id: SubscriptionId(id), name, destinations });
        Ok(())
    }
}

impl PolicyBucket {
    fn of(policy: &RetentionPolicyInfo) -> Option<Self> {
        let imported =
            policy.bucket.imported().cloned().map(|ImportedBucket { id, name, origin, mappings }| {
                let origin = StoredMapping { database: origin.database, policy: origin.policy };
                let mappings =
                    mappings.into_iter().map(|it| StoredMapping { database: it.database, policy: it.policy });
                StoredBucket { id, name, origin, mappings: mappings.collect() }
            });
        (policy.bucket != Bucket::Derived).then_some(Self { policy: policy.id.0, imported })
    }

    fn add_all_to(entries: Vec<Self>, meta: &mut ClusterMeta) -> Result<(), Malformed> {
        let policies = meta.databases.iter_mut().flat_map(|it| &mut Arc::make_mut(it).retention_policies);
        let mut policies = HashMap::<_, _>::from_iter(policies.map(|policy| (policy.id.0, policy)));
        for Self { policy, imported } in entries {
            let bucket = imported.map_or(Bucket::Plain, |StoredBucket { id, name, origin, mappings }| {
                let origin = BucketMapping { database: origin.database, policy: origin.policy };
                let mappings =
                    mappings.into_iter().map(|it| BucketMapping { database: it.database, policy: it.policy });
                Bucket::Imported(Arc::new(ImportedBucket { id, name, origin, mappings: mappings.collect() }))
            });
            let policy =
                policies.remove(&policy).filter(|_| bucket.imported().is_none_or(ImportedBucket::is_valid));
            Arc::make_mut(policy.ok_or(Malformed("invalid bucket"))?).bucket = bucket;
        }
        Ok(())
    }
}

/// The message of format 5. Tests substitute one of their own for [`TaggedFields`].
pub(super) trait Fields: Message + Default {
    /// Collects the fields that a reader with the feature level `level` knows, and leaves the others empty.
    fn of(meta: &ClusterMeta, level: u32) -> Self;

    /// Keeps only what a restore uses. Anything else would make a backup unreadable to earlier releases.
    fn into_restorable(self) -> Self;

    /// Stores the fields in the metadata that the legacy part held. Fails if a value is invalid.
    fn add_to(self, meta: &mut ClusterMeta) -> Result<(), Malformed>;
}

pub(super) const FORMAT_WITH_TAGS: u8 = 5;

/// Returns `legacy` unchanged if `fields` is empty, and otherwise both in format 5.
pub(super) fn encode(legacy: Vec<u8>, fields: &impl Fields) -> Vec<u8> {
    let message = fields.encode_to_vec();
    if message.is_empty() {
        return legacy;
    }
    let mut out = vec![FORMAT_WITH_TAGS];
    (legacy, message).put(&mut out);
    out
}

/// Splits what follows the format byte into the legacy encoding and the fields.
pub(super) fn decode<F: Fields>(bytes: &[u8]) -> Result<(Vec<u8>, F), Malformed> {
    let (legacy, message): (Vec<u8>, Vec<u8>) = binary::decode_exact(bytes)?;
    let fields = F::decode(message.as_slice()).map_err(|_| Malformed("invalid tagged metadata"))?;
    // prost skips unknown tags at any depth, which leaves the message shorter than its input.
    if fields.encoded_len() != message.len() {
        return Err(Malformed("unknown metadata field; use the release that wrote it"));
    }
    Ok((legacy, fields))
}
