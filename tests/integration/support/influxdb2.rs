//! Builds the metadata of an InfluxDB 2 server.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tidemark_tools::tsm1::meta::InfluxMeta;

use super::bolt::{self, Tables};

/// The numbers of the organization `acme`, and of the login that owns all authorizations.
pub const ACME: u8 = 0xac;
pub const OWNER: u8 = 0xee;

/// The tables that an import needs even if they are empty.
const TABLES: [&str; 9] = [
    "authorizationindexv1",
    "authorizationsv1",
    "bucketindexv1",
    "bucketsv1",
    "dbrpdefaultv1",
    "dbrpv1",
    "legacy/authorizationPasswordv1",
    "legacy/authorizationindexv1",
    "legacy/authorizationsv1",
];

/// Returns the ID of the object with this number. No flipped bit turns one into another.
pub fn id(number: u8) -> String {
    format!("{number:02x}").repeat(8)
}

/// Returns a permission for each action in `actions`, which are separated by spaces.
pub fn allow(actions: &str, resource: &Value) -> Vec<Value> {
    actions.split(' ').map(|action| json!({"action": action, "resource": resource})).collect()
}

pub fn on_bucket(actions: &str, bucket: u8) -> Vec<Value> {
    allow(actions, &json!({"type": "buckets", "id": id(bucket), "orgID": id(ACME)}))
}

pub fn on_organization(actions: &str, organization: u8) -> Vec<Value> {
    allow(actions, &json!({"type": "buckets", "orgID": id(organization)}))
}

pub fn as_operator() -> Vec<Value> {
    ["authorizations", "buckets"].map(|kind| allow("read write", &json!({"type": kind}))).concat()
}

#[derive(Clone)]
pub struct Metadata {
    pub tables: Tables,
}

impl Metadata {
    pub fn new(storage: &InfluxMeta) -> Self {
        let mut this = Self { tables: TABLES.iter().map(|name| ((*name).to_owned(), [].into())).collect() };
        this.put("v1_tsm1_metadata", "meta.db", storage.to_bytes());
        this.record("organizationsv1", ACME, json!({"name": "acme"}));
        this.record("usersv1", OWNER, json!({"name": "ada", "status": "active"}));
        this
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        bolt::write(&self.tables)
    }

    pub fn put(&mut self, table: &str, key: &str, value: impl Into<Vec<u8>>) -> &mut Self {
        self.tables.entry(table.to_owned()).or_default().insert(key.to_owned(), value.into());
        self
    }

    /// Sets these members of a record, which is created if necessary.
    pub fn record(&mut self, table: &str, number: u8, members: Value) -> &mut Self {
        let old = self.tables.get(table).and_then(|it| serde_json::from_slice(it.get(&id(number))?).ok());
        let mut record: Value = old.unwrap_or_else(|| json!({"id": id(number)}));
        let Value::Object(members) = members else { panic!("not an object") };
        members.into_iter().for_each(|(name, value)| record[name] = value);
        self.put(table, &id(number), record.to_string())
    }

    pub fn bucket(&mut self, number: u8, organization: u8, name: &str) -> &mut Self {
        let kind = u8::from(name.starts_with('_'));
        let members = json!({"orgID": id(organization), "type": kind, "name": name, "retentionPeriod": 0});
        self.record("bucketsv1", number, members).put("bucketindexv1", &(id(organization) + name), id(number))
    }

    /// The first mapping of a database becomes its default.
    pub fn mapping(&mut self, number: u8, bucket: u8, database: &str, policy: &str) -> &mut Self {
        let defaults = self.tables.entry("dbrpdefaultv1".to_owned()).or_default();
        defaults.entry(id(ACME) + database).or_insert(id(number).into());
        let members = json!({
            "database": database, "retention_policy": policy, "default": false,
            "orgID": id(ACME), "bucketID": id(bucket),
        });
        self.record("dbrpv1", number, members)
    }

    /// The token's description is its number in decimal.
    pub fn token(&mut self, number: u8, secret: &str, permissions: &[Value]) -> &mut Self {
        self.authorization("authorizationsv1", number, ("token", secret), permissions);
        self.put("authorizationindexv1", secret, id(number))
    }

    pub fn hashed_token(
        &mut self,
        number: u8,
        algorithm: &str,
        secret: &str,
        permissions: &[Value],
    ) -> &mut Self {
        let hash = format!("$influxdb2-{algorithm}${}", URL_SAFE.encode(digest(&SHA256, secret.as_bytes())));
        self.authorization("authorizationsv1", number, ("hashedToken", &hash), permissions);
        self.put("authorizationhashedindexv1", &hash, id(number))
    }

    /// Adds a user of the 1.x API, with the password `password`.
    pub fn user(&mut self, number: u8, name: &str, permissions: &[Value]) -> &mut Self {
        let hash = bcrypt::hash_with_salt("password", 4, [number; 16]).expect("failed to hash the password");
        self.authorization("legacy/authorizationsv1", number, ("token", name), permissions);
        self.put("legacy/authorizationindexv1", name, id(number));
        self.put(
            "legacy/authorizationPasswordv1",
            &id(number),
            hash.format_for_version(bcrypt::Version::TwoA),
        )
    }

    pub fn deactivate(&mut self, token: u8) -> &mut Self {
        self.record("authorizationsv1", token, json!({"status": "inactive"}))
    }

    fn authorization(&mut self, table: &str, number: u8, (key, secret): (&str, &str), permissions: &[Value]) {
        let members = json!({
            key: secret, "status": "active", "description": number.to_string(), "orgID": id(ACME),
            "userID": id(OWNER), "permissions": permissions, "createdAt": "2024-01-02T03:04:05.6Z",
        });
        self.record(table, number, members);
    }
}
