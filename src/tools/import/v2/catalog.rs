//! Decodes the records in InfluxDB 2's Bolt file. Bolt's own buckets are called tables here.
//!
//! The records have no checksums, so each is compared with its key and its index. An authorization may have
//! no unknown member, because a permission that has lost its `id` would cover every bucket.
//!
//! No error quotes a record, because it may hold a token.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tidemark_meta::{ImportedBucket, TokenHash};

use super::bolt::{Bolt, Entry};
use crate::tsm1::meta::InfluxMeta;
use crate::{Error, ErrorKind, Result};

/// The tables of objects that Tidemark has no equivalent for.
const OTHER_TABLES: [(&str, &str); 6] = [
    ("tasksv1", "tasks"),
    ("dashboardsv2", "dashboards"),
    ("checksv1", "checks"),
    ("notificationRulev1", "notification rules"),
    ("telegrafv1", "Telegraf configurations"),
    ("scraperv2", "scrapers"),
];

/// The server does not try longer text as a token.
const TOKEN_BYTES_MAX: usize = 1 << 10;

/// Starts the name of the user that holds a token. The token's ID follows.
pub(super) const TOKEN_USER_PREFIX: &str = "token-";

/// The ID of any object. It is written as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Id(pub u64);

impl TryFrom<String> for Id {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        ImportedBucket::parse_id(&text).map(Self).ok_or_else(|| "invalid ID".into())
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The metadata of a server.
pub(super) struct Catalog {
    /// The shard groups. Its databases are named by bucket ID.
    pub storage: InfluxMeta,
    pub organizations: BTreeMap<Id, String>,
    pub buckets: Vec<Bucket>,
    /// `_monitoring` and `_tasks` of each organization.
    pub system_buckets: Vec<Bucket>,
    pub mappings: Vec<Mapping>,
    /// The tokens, followed by the users of the 1.x API.
    pub credentials: Vec<Credential>,
    /// The objects that cannot be imported, by the plural of their kind.
    pub others: Vec<(&'static str, Vec<Named>)>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Bucket {
    pub id: Id,
    #[serde(rename = "orgID")]
    pub organization: Id,
    pub name: String,
    /// 1 for a system bucket.
    #[serde(rename = "type")]
    pub kind: u8,
    /// In nanoseconds; 0 means infinite.
    pub retention_period: i64,
    /// In nanoseconds; 0 selects the default.
    #[serde(default)]
    pub shard_group_duration: i64,
}

/// A name of a bucket in the 1.x API. Early releases spell two members differently.
#[derive(Deserialize)]
pub(super) struct Mapping {
    pub id: Id,
    pub database: String,
    #[serde(rename = "retention_policy")]
    pub policy: String,
    #[serde(rename = "orgID", alias = "organization_id")]
    pub organization: Id,
    #[serde(rename = "bucketID", alias = "bucket_id")]
    pub bucket: Id,
    /// From the table of defaults. The record's own `default` is not kept up to date.
    #[serde(skip)]
    pub is_default: bool,
}

#[derive(Deserialize)]
pub(super) struct Named {
    #[serde(default)]
    pub name: String,
    #[serde(rename = "orgID")]
    pub organization: Option<String>,
}

/// A token, or a user of the 1.x API.
pub(super) struct Credential {
    /// The name of its user in Tidemark.
    pub user: String,
    /// `Some` for a token: its description, or else its ID.
    pub description: Option<String>,
    pub secret: Secret,
    /// Whether both it and its owner are active.
    pub is_active: bool,
    /// Whether it is a token that may do everything in every organization.
    pub is_operator: bool,
    pub read: Scope,
    pub write: Scope,
    /// In Unix nanoseconds.
    pub created_at: i64,
}

pub(super) enum Secret {
    Token(TokenHash),
    /// A bcrypt hash.
    Password(String),
    /// A user of the 1.x API whose password was never set.
    Absent,
    /// The reason why it cannot be imported.
    Unusable(&'static str),
}

/// The buckets on which an action is allowed.
#[derive(Default)]
pub(super) struct Scope {
    is_all: bool,
    organizations: BTreeSet<Id>,
    buckets: BTreeSet<Id>,
}

impl Scope {
    /// `organization` is unknown for a bucket that was deleted.
    pub(super) fn covers(&self, bucket: Id, organization: Option<Id>) -> bool {
        self.is_all
            || self.buckets.contains(&bucket)
            || organization.is_some_and(|it| self.organizations.contains(&it))
    }

    pub(super) fn covers_future_buckets(&self) -> bool {
        self.is_all || !self.organizations.is_empty()
    }
}

#[derive(Deserialize)]
struct Organization {
    id: Id,
    name: String,
}

/// A login of the web interface. It owns authorizations.
#[derive(Deserialize)]
struct Owner {
    id: Id,
    name: String,
    status: Status,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Status {
    #[serde(alias = "")]
    Active,
    Inactive,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Authorization {
    id: Id,
    /// The token, or the name of a user of the 1.x API.
    #[serde(default)]
    token: String,
    #[serde(default)]
    hashed_token: String,
    status: Status,
    #[serde(default)]
    description: String,
    #[serde(rename = "orgID")]
    _organization: Option<String>,
    #[serde(rename = "userID")]
    owner: Option<Id>,
    permissions: Option<Vec<Permission>>,
    created_at: Option<String>,
    #[serde(rename = "updatedAt")]
    _updated_at: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Permission {
    action: Action,
    resource: Resource,
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Action {
    Read,
    Write,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Resource {
    #[serde(rename = "type")]
    kind: String,
    id: Option<Id>,
    #[serde(rename = "orgID")]
    organization: Option<Id>,
}

impl Catalog {
    pub(super) fn read(bytes: &[u8]) -> Result<Self> {
        let bolt = &mut Bolt::open(bytes)?;
        let storage = Table::take(bolt, "v1_tsm1_metadata")?.get("meta.db").unwrap_or_default();
        let storage = InfluxMeta::read(storage).map_err(|_| corrupt("its list of shards is damaged"))?;
        let organizations = Table::take(bolt, "organizationsv1")?.records(|it: &Organization| it.id)?;
        let (system_buckets, buckets) =
            read_buckets(bolt, &storage)?.into_iter().partition(|it| it.kind == 1);
        let mut mappings = Table::take(bolt, "dbrpv1")?.records(|it: &Mapping| it.id)?;
        let defaults = Table::take(bolt, "dbrpdefaultv1")?;
        for it in &mut mappings {
            it.is_default = defaults.leads_to(&format!("{}{}", it.organization, it.database), it.id);
        }
        let owners = Table::take(bolt, "usersv1")?.records(|it: &Owner| it.id)?;
        let credentials = read_credentials(bolt, &owners)?;
        let mut others = Vec::new();
        for (table, kind) in OTHER_TABLES {
            let entries = bolt.take_bucket(table)?.unwrap_or_default();
            let unnamed = |_| Named { name: String::new(), organization: None };
            let objects = entries.iter().map(|it| serde_json::from_slice(it.1).unwrap_or_else(unnamed));
            others.push((kind, objects.collect()));
        }
        let logins = owners.into_iter().map(|it| Named { name: it.name, organization: None });
        others.push(("logins of the web interface", logins.collect()));
        let organizations = organizations.into_iter().map(|it| (it.id, it.name)).collect();
        Ok(Self { storage, organizations, buckets, system_buckets, mappings, credentials, others })
    }

    /// Returns an organization's name, or its ID if it was deleted.
    pub(super) fn organization(&self, id: Id) -> String {
        self.organizations.get(&id).cloned().unwrap_or_else(|| id.to_string())
    }
}

fn read_buckets(bolt: &mut Bolt<'_>, storage: &InfluxMeta) -> Result<Vec<Bucket>> {
    let buckets = Table::take(bolt, "bucketsv1")?.records(|it: &Bucket| it.id)?;
    let index = Table::take(bolt, "bucketindexv1")?;
    // A damaged link can lead to a valid part of the table. Either the index or the list of shards may still
    // have a deleted bucket, but one that both have is lost.
    let mut indexed = BTreeSet::from_iter(index.entries.iter().map(|it| it.1));
    buckets.iter().for_each(|it| _ = indexed.remove(it.id.to_string().as_bytes()));
    if let Some(lost) = storage.databases.iter().find(|it| indexed.contains(it.name.as_bytes())) {
        return Err(corrupt(format!("the record of bucket {} is missing", lost.name)));
    }
    let is_valid = |it: &Bucket| match it.kind {
        0 => index.leads_to(&format!("{}{}", it.organization, it.name), it.id),
        1 => it.name.starts_with('_'),
        _ => false,
    };
    match buckets.iter().find(|it| !is_valid(it)) {
        Some(bucket) => Err(corrupt(format!("the record or the index of bucket {} is damaged", bucket.id))),
        None => Ok(buckets),
    }
}

fn read_credentials(bolt: &mut Bolt<'_>, owners: &[Owner]) -> Result<Vec<Credential>> {
    const NOT_INDEXED: Secret = Secret::Unusable("its record or its index is damaged");
    let active = BTreeSet::from_iter(owners.iter().filter(|it| it.status == Status::Active).map(|it| it.id));
    let mut credentials = Vec::new();
    let index = Table::take(bolt, "authorizationindexv1")?;
    // Only the releases that can hash tokens have this table.
    let name = "authorizationhashedindexv1";
    let hashed_index = Table { name, entries: bolt.take_bucket(name)?.unwrap_or_default() };
    for record in Table::take(bolt, "authorizationsv1")?.records(|it: &Authorization| it.id)? {
        let Authorization { id, token, hashed_token, description, .. } = &record;
        let secret = match token.is_empty() {
            true if hashed_index.leads_to(hashed_token, *id) => decode_hash(hashed_token),
            false if index.leads_to(token, *id) => hash_token(token),
            _ => NOT_INDEXED,
        };
        let description = if description.trim().is_empty() { id.to_string() } else { description.clone() };
        let is_operator = ["buckets", "authorizations"]
            .iter()
            .all(|kind| record.scope(Action::Read, kind).is_all && record.scope(Action::Write, kind).is_all);
        let token = record.credential(format!("{TOKEN_USER_PREFIX}{id}"), secret, &active);
        credentials.push(Credential { description: Some(description), is_operator, ..token });
    }
    let token_users = BTreeSet::from_iter(credentials.iter().map(|it| it.user.clone()));
    let index = Table::take(bolt, "legacy/authorizationindexv1")?;
    let passwords = Table::take(bolt, "legacy/authorizationPasswordv1")?;
    for record in Table::take(bolt, "legacy/authorizationsv1")?.records(|it: &Authorization| it.id)? {
        let secret = match passwords.get(&record.id.to_string()).map(str::from_utf8) {
            _ if !index.leads_to(&record.token, record.id) => NOT_INDEXED,
            _ if token_users.contains(&record.token) => Secret::Unusable("a token needs that name"),
            Some(Ok(hash)) if hash.starts_with("$2") => Secret::Password(hash.to_owned()),
            Some(_) => Secret::Unusable("its password hash is not a bcrypt hash"),
            None => Secret::Absent,
        };
        credentials.push(record.credential(record.token.clone(), secret, &active));
    }
    Ok(credentials)
}

fn hash_token(token: &str) -> Secret {
    match digest(&SHA256, token.as_bytes()).as_ref().try_into() {
        Ok(hash) if token.len() <= TOKEN_BYTES_MAX => Secret::Token(TokenHash(hash)),
        _ => Secret::Unusable("it is longer than 1 KiB"),
    }
}

fn decode_hash(text: &str) -> Secret {
    let hash =
        text.strip_prefix("$influxdb2-sha256$").and_then(|it| URL_SAFE.decode(it).ok()?.try_into().ok());
    hash.map_or(Secret::Unusable("its hash is not a SHA-256 hash"), |hash| Secret::Token(TokenHash(hash)))
}

impl Authorization {
    /// Returns the resources of one `kind` on which `action` is allowed. An `id` overrides an organization.
    fn scope(&self, action: Action, kind: &str) -> Scope {
        let mut scope = Scope::default();
        for Permission { resource, .. } in self.permissions.iter().flatten().filter(|it| it.action == action)
        {
            match (resource.id, resource.organization) {
                _ if resource.kind == "instance" => scope.is_all = true,
                _ if resource.kind != kind => {}
                (Some(id), _) => _ = scope.buckets.insert(id),
                (None, Some(id)) => _ = scope.organizations.insert(id),
                (None, None) => scope.is_all = true,
            }
        }
        scope
    }

    fn credential(&self, user: String, secret: Secret, active_owners: &BTreeSet<Id>) -> Credential {
        let nanoseconds = |text| chrono::DateTime::parse_from_rfc3339(text).ok()?.timestamp_nanos_opt();
        Credential {
            user,
            description: None,
            secret,
            is_active: self.status == Status::Active
                && self.owner.is_none_or(|it| active_owners.contains(&it)),
            is_operator: false,
            read: self.scope(Action::Read, "buckets"),
            write: self.scope(Action::Write, "buckets"),
            created_at: self.created_at.as_deref().and_then(nanoseconds).unwrap_or(0),
        }
    }
}

struct Table<'a> {
    name: &'static str,
    /// Sorted by key.
    entries: Vec<Entry<'a>>,
}

impl<'a> Table<'a> {
    /// Reads a table that every release creates at its first start.
    fn take(bolt: &mut Bolt<'a>, name: &'static str) -> Result<Self> {
        let entries = bolt.take_bucket(name)?.ok_or_else(|| corrupt(format!("it has no table {name}")))?;
        Ok(Self { name, entries })
    }

    fn get(&self, key: &str) -> Option<&'a [u8]> {
        let at = self.entries.binary_search_by_key(&key.as_bytes(), |it| it.0).ok()?;
        Some(self.entries[at].1)
    }

    /// Returns whether this index has `id` under `key`.
    fn leads_to(&self, key: &str, id: Id) -> bool {
        !key.is_empty() && self.get(key) == Some(id.to_string().as_bytes())
    }

    /// Decodes all records. The `id` of each must be its key.
    fn records<T: DeserializeOwned>(&self, id: impl Fn(&T) -> Id) -> Result<Vec<T>> {
        let decode = |(number, (key, value)): (usize, &Entry<'_>)| {
            let record =
                serde_json::from_slice(value).ok().filter(|it| id(it).to_string().as_bytes() == *key);
            record.ok_or_else(|| corrupt(format!("record {number} of its table {} is damaged", self.name)))
        };
        (1..).zip(&self.entries).map(decode).collect()
    }
}

fn corrupt(problem: impl fmt::Display) -> Error {
    Error::new(ErrorKind::Corrupt, problem)
}
