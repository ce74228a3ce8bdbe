//! InfluxDB's `meta.db`: a single protobuf message without a header. Most non-repeated fields are `required`,
//! because influxd fails to start if a zero value is omitted.

use prost::Message;
use tidemark_engine::data::binary::Malformed;

use super::{ByteReader, Result};

#[derive(Clone, PartialEq, Message)]
pub struct InfluxMeta {
    #[prost(uint64, required, tag = "1")]
    pub term: u64,
    #[prost(uint64, required, tag = "2")]
    pub index: u64,
    #[prost(uint64, required, tag = "3")]
    pub cluster_id: u64,
    #[prost(message, repeated, tag = "5")]
    pub databases: Vec<Database>,
    #[prost(message, repeated, tag = "6")]
    pub users: Vec<User>,
    #[prost(uint64, required, tag = "7")]
    pub last_node_id: u64,
    #[prost(uint64, required, tag = "8")]
    pub last_group_id: u64,
    #[prost(uint64, required, tag = "9")]
    pub last_shard_id: u64,
}

/// The last field of [`InfluxMeta`]. Without it, a file that is truncated between two fields would decode.
#[derive(Clone, PartialEq, Message)]
struct LastField {
    #[prost(uint64, optional, tag = "9")]
    last_shard_id: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Database {
    #[prost(string, required, tag = "1")]
    pub name: String,
    #[prost(string, required, tag = "2")]
    pub default_policy: String,
    #[prost(message, repeated, tag = "3")]
    pub policies: Vec<Policy>,
    #[prost(message, repeated, tag = "4")]
    pub continuous_queries: Vec<ContinuousQuery>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Policy {
    #[prost(string, required, tag = "1")]
    pub name: String,
    /// In nanoseconds; 0 means infinite.
    #[prost(int64, required, tag = "2")]
    pub duration: i64,
    /// In nanoseconds.
    #[prost(int64, required, tag = "3")]
    pub group_duration: i64,
    #[prost(uint32, required, tag = "4")]
    pub replicas: u32,
    #[prost(message, repeated, tag = "5")]
    pub groups: Vec<Group>,
    #[prost(message, repeated, tag = "6")]
    pub subscriptions: Vec<Subscription>,
    /// In nanoseconds. InfluxDB 1.12 added both limits, so they are optional.
    #[prost(int64, optional, tag = "7")]
    pub future_limit: Option<i64>,
    #[prost(int64, optional, tag = "8")]
    pub past_limit: Option<i64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Group {
    #[prost(uint64, required, tag = "1")]
    pub id: u64,
    /// Inclusive, in Unix nanoseconds.
    #[prost(int64, required, tag = "2")]
    pub start: i64,
    /// Exclusive, in Unix nanoseconds.
    #[prost(int64, required, tag = "3")]
    pub end: i64,
    /// In Unix nanoseconds, or 0 if the group is not deleted.
    #[prost(int64, required, tag = "4")]
    pub deleted_at: i64,
    #[prost(message, repeated, tag = "5")]
    pub shards: Vec<Shard>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Shard {
    #[prost(uint64, required, tag = "1")]
    pub id: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Subscription {
    #[prost(string, required, tag = "1")]
    pub name: String,
    /// ALL or ANY.
    #[prost(string, required, tag = "2")]
    pub mode: String,
    #[prost(string, repeated, tag = "3")]
    pub destinations: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ContinuousQuery {
    #[prost(string, required, tag = "1")]
    pub name: String,
    /// The full `CREATE CONTINUOUS QUERY` statement.
    #[prost(string, required, tag = "2")]
    pub query: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct User {
    #[prost(string, required, tag = "1")]
    pub name: String,
    /// A bcrypt hash.
    #[prost(string, required, tag = "2")]
    pub hash: String,
    #[prost(bool, required, tag = "3")]
    pub admin: bool,
    #[prost(message, repeated, tag = "4")]
    pub privileges: Vec<Privilege>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Privilege {
    #[prost(string, required, tag = "1")]
    pub database: String,
    /// 0 none, 1 read, 2 write, 3 all.
    #[prost(int32, required, tag = "2")]
    pub privilege: i32,
}

/// The wrapper around the metadata in a portable backup.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PortableMeta {
    #[prost(bytes = "vec", required, tag = "1")]
    pub data: Vec<u8>,
    #[prost(uint64, required, tag = "2")]
    pub last_node_id: u64,
}

impl PortableMeta {
    pub(crate) fn read(bytes: &[u8]) -> Result<InfluxMeta> {
        let outer = Self::decode(bytes).map_err(|_| Malformed("invalid portable backup metadata"))?;
        InfluxMeta::read(&outer.data)
    }
}

/// Magic number of the metadata file in a legacy (non-portable) `influxd backup`. It is followed by the
/// metadata's length, the metadata, and the node information.
const LEGACY_MAGIC: u64 = 0x5959_0101;

pub(crate) fn read_legacy_meta(bytes: &[u8]) -> Result<InfluxMeta> {
    let mut bytes = ByteReader(bytes);
    if bytes.u64()? != LEGACY_MAGIC {
        return Err(Malformed("invalid legacy backup metadata"));
    }
    let length = usize::try_from(bytes.u64()?).map_err(|_| Malformed("invalid metadata length"))?;
    InfluxMeta::read(bytes.bytes(length)?)
}

impl InfluxMeta {
    pub(crate) fn read(bytes: &[u8]) -> Result<Self> {
        let invalid = |_| Malformed("invalid InfluxDB metadata");
        if LastField::decode(bytes).map_err(invalid)?.last_shard_id.is_none() {
            return Err(Malformed("metadata is empty or truncated"));
        }
        Self::decode(bytes).map_err(invalid)
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}
