//! `/move/…`: the API for the backup, restore, import and export tools. It requires an administrator. Request
//! and response bodies use the binary codec.
//!
//! ```text
//! GET  `catalogue`?format=&level=&users=                returns the cluster metadata
//! POST `catalogue`                                      applies a metadata command, returns any new ID
//! GET  expiry                                           returns the time by which data expires
//! GET  room                                             returns the free disk space in bytes
//! GET  moment                                           waits for replication, returns a timestamp
//! GET  files?group=&shard=&clock=&suspect=              flushes a shard, returns a node and its files
//! GET  file?group=&shard=&node=&name=&offset=&length=   returns a byte range of a file
//! POST fields?group=&shard=&node=                       proposes field types, returns those in effect
//! POST file?group=&shard=&node=&name=&offset=           uploads part of a TSM file
//! POST file?group=&shard=&node=&name=&import=           imports the file without overwriting points
//! POST restore?group=&shard=&node=                      adds uploaded files, and may repair the shard
//! POST complete?group=&shard=&node=&import=             records that all owners have an import
//! ```
//! `group` and `shard` are the IDs of a shard group and a shard. `node` is the ID of any node that owns the
//! shard. `name` is a file's number. `clock` is the hybrid logical clock timestamp that `moment` returned;
//! the listed files contain all writes before it. `suspect` is optional, and names a node that sent a corrupt
//! file. `import` is the ID under which all owners record the import, and that request's body is the position
//! that the previous owner returned, if any. `format` is the newest metadata format that the client reads.
//! `level` is its feature level. Release 0.1.2 sends no `level`, and reads level 4. Earlier releases send
//! neither `import` nor `format`, and read format 3. `users=0` leaves out the users and their tokens.
//! The creation of a durable subscription returns a list of warnings after the ID.

use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderValue, Method, Response};
use tidemark_engine::Error as EngineError;
use tidemark_engine::codec::Format;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::data::binary::{self, BinaryCodec, Malformed};
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_memory::Reservation;
use tidemark_meta::codec::{FORMAT, UNKNOWN_COMMAND, decode_command, encode_meta_for, omits_tagged_fields};
use tidemark_meta::{Command, Feature, MetaError, Users, WriteUrl};
use tidemark_net::http1::{RequestBody, ResponseBody, content_length};

use super::audit::describe_command;
use super::origin::is_cross_site;
use super::{Head, Http, reply};
use crate::cluster::Nodes;
use crate::cluster::error_text::quoted_storage_error;
use crate::cluster::repair::backup_source::{self, ImportRequest, ReplicaError};
use crate::cores::{CoreReply, CoreRequest, FileRequest};
use crate::error::{ApiError, ErrorKind};
use crate::service::continuous_query;
use crate::statement::subscription::{check_all_nodes_are_up, wait_for_all_nodes};

const OCTET_STREAM: HeaderValue = HeaderValue::from_static("application/octet-stream");

const CONVERSION_ADVICE: &str =
    "; an earlier tidemarkd needs converted copies of the files, so back up with the server's version";

/// The most memory that one byte of a command or a restore request decodes into.
const DECODED_BYTES_PER_BYTE: u64 = 48;

/// The memory of a decoded field definition and of its copy in the response, without their names.
const FIELD_BYTES: u64 = 192;

/// Up to this many tokens are encoded on the core, at two allocations each.
const INLINE_TOKENS_MAX: u64 = 200;

/// The memory to encode a token with a name of ordinary length: its message, and three encoded copies.
const ENCODING_BYTES_PER_TOKEN: u64 = 512;

type Result<T> = std::result::Result<T, ApiError>;

fn malformed(error: Malformed) -> ApiError {
    let kind = (error == UNKNOWN_COMMAND).then_some(ErrorKind::UnknownCommand);
    ApiError::bad_request(format!("malformed request body: {}", error.0)).with_kind(kind)
}

/// Converts an error of this node's engine, or of another node's.
fn storage_error(error: EngineError) -> ApiError {
    let kind = match &error {
        EngineError::Corrupted { .. } => Some(ErrorKind::Corrupt),
        EngineError::DiskFull { .. } => Some(ErrorKind::DiskFull),
        EngineError::ReadOnly { .. } => Some(ErrorKind::ReadOnly),
        EngineError::Invalid(reason) => {
            quoted_storage_error(reason).filter(|kind| *kind == ErrorKind::Corrupt)
        }
        _ => None,
    };
    ApiError::from(error).with_kind(kind)
}

fn command_error(error: MetaError) -> ApiError {
    match &error {
        MetaError::Unavailable(reason) => {
            ApiError::overload(error.to_string()).with_kind(quoted_storage_error(reason))
        }
        _ => ApiError::bad_request(error.to_string()),
    }
}

impl Http {
    pub(crate) async fn transfer(
        self: &Rc<Self>,
        head: &Head,
        body: RequestBody,
    ) -> Result<Response<ResponseBody>> {
        if is_cross_site(&head.parts.method, &head.parts.headers) {
            return Err(ApiError::forbidden("cross-site requests to /move are not allowed"));
        }
        self.authorize_admin(head).await?;
        let is_get = head.parts.method == Method::GET;
        let payload = match head.parts.uri.path().rsplit('/').next().unwrap_or_default() {
            "catalogue" if is_get => self.encode_metadata(head).await?,
            "catalogue" => {
                let (body, _memory) = self.read_transfer_body("catalogue", head, body).await?;
                self.apply_meta_command(head, &body).await?
            }
            "expiry" => binary::encode(&self.cores.now().possible.earliest),
            "room" => self.file_request(0, FileRequest::FreeSpace).await?,
            "moment" => binary::encode(&backup_source::backup_point(&self.cores, self.nodes()).await),
            "files" => {
                let is_new = version_parameter(head, "level")? >= Feature::ExtendedFiles.level();
                let format = if is_new { Format::Extended } else { Format::Basic };
                let (shard, timestamp) = (shard_parameter(head)?, number_parameter(head, "clock")?);
                let suspect = head.parameters.find("suspect").map(|_| number_parameter(head, "suspect"));
                let (nodes, suspect) = (self.nodes(), suspect.transpose()?.map(NodeId));
                let cores = &self.cores;
                let listed =
                    backup_source::flush_and_list_files(cores, nodes, shard, timestamp, suspect, format);
                let (node, manifest) = listed.await.map_err(|error| {
                    let mut error = ApiError::from(error);
                    if error.kind == Some(ErrorKind::DiskFull)
                        && format < cores.view().current().file_format()
                    {
                        error.text.push_str(CONVERSION_ADVICE);
                    }
                    error
                })?;
                binary::encode(&(node, without_coverage(manifest)))
            }
            _ if is_get => {
                let (shard, node) = (shard_parameter(head)?, NodeId(number_parameter(head, "node")?));
                let range = (
                    number_parameter(head, "name")?,
                    number_parameter(head, "offset")?,
                    number_parameter(head, "length")?,
                );
                backup_source::read(&self.cores, self.nodes(), node, shard, range).await?
            }
            path => {
                let (shard, node) = (shard_parameter(head)?, NodeId(number_parameter(head, "node")?));
                let (body, _memory) = self.read_transfer_body(path, head, body).await?;
                let import = Self::parse_import_request(path, head, body)?;
                backup_source::import(&self.cores, self.nodes(), node, shard, import).await?
            }
        };
        Ok(reply::with_body(200, OCTET_STREAM, payload))
    }

    /// Returns the metadata in the form that the client reads.
    async fn encode_metadata(&self, head: &Head) -> Result<Vec<u8>> {
        self.cores.catch_up().await;
        let format = version_parameter(head, "format")?;
        // Release 0.2.0 takes any value for its own level.
        let level = version_parameter(head, "level").unwrap_or(Feature::CatchUps.level());
        let mut meta = self.cores.view().current();
        if head.parameters.get("users") == "0" {
            Arc::make_mut(&mut meta).users = Users::default();
        }
        let tokens = meta.users.token_count() as u64;
        let encode =
            move || (encode_meta_for(&meta, format, level), omits_tagged_fields(&meta, format, level));
        let (bytes, is_partial) = if tokens <= INLINE_TOKENS_MAX {
            encode()
        } else {
            // A small server must still be able to back up.
            let needed = (tokens * ENCODING_BYTES_PER_TOKEN).min(self.pools.writes.limit() / 2);
            let _memory = self.pools.writes.reserve(needed).await?;
            let encoded = self.cores.runtime().offload(encode).await;
            encoded.ok_or_else(|| ApiError::overload("too busy to encode the metadata; try again"))?
        };
        // The current tools omit the level only if they need none of those fields.
        let is_probe = format >= u32::from(FORMAT) && head.parameters.find("level").is_none();
        if is_partial && !is_probe && self.log_limiter.try_acquire("/move", self.cores.runtime().wall_ns()) {
            tracing::warn!(
                address = %head.peer,
                "an earlier tidemarkd has read the metadata, and its backups lack tokens, APPEND grants, \
                 series limits, durable subscriptions and bucket names; upgrade it"
            );
        }
        Ok(bytes)
    }

    async fn apply_meta_command(&self, head: &Head, body: &[u8]) -> Result<Vec<u8>> {
        let mut command = decode_command(body).map_err(malformed)?;
        head.change.replace(describe_command(&command));
        match &mut command {
            // The tools send the number of shards that the whole group needs, or 0 if that is unknown.
            Command::CreateShardGroupWithRange {
                database,
                retention_policy,
                time,
                shards_per_node: shards,
            } if *shards > 0
                && self.config.engine.shards_per_node == 0
                && time.end <= self.cores.likely_time() =>
            {
                let meta = self.cores.view().current();
                let policy = meta.retention_policy(database, retention_policy);
                *shards = policy.map_or(0, |policy| meta.width_for(policy, *shards));
            }
            Command::CreateShardGroup { shards_per_node, .. }
            | Command::CreateShardGroupWithRange { shards_per_node, .. } => {
                *shards_per_node = self.config.engine.shards_per_node;
            }
            Command::RecordBackup { now } => *now = self.cores.runtime().wall_ns(),
            Command::RestoreContinuousQueries { queries, now } => {
                *now = self.cores.likely_time();
                self.cores.catch_up().await;
                for query in queries {
                    continuous_query::validate(query, &self.cores.view().current(), *now).map_err(
                        |error| {
                            let (name, database) = (&query.name, &query.database);
                            ApiError::bad_request(format!("continuous query {name} of {database}: {error}"))
                        },
                    )?;
                }
            }
            Command::CreateDurableSubscription { destinations, .. } => {
                WriteUrl::parse_all(destinations).map_err(ApiError::bad_request)?;
                return self.create_durable_subscription(command).await;
            }
            Command::CreateDatabase { .. }
            | Command::CreateRetentionPolicy { .. }
            | Command::CreatePolicyWithLimits { .. }
            | Command::AlterRetentionPolicy { .. }
            | Command::CreateUser { .. }
            | Command::SetPrivilege { .. }
            | Command::SetAppend { .. }
            | Command::CreateTokens { .. }
            | Command::CreateTokenUser { .. }
            | Command::SetBucket { .. }
            | Command::SetSeriesLimit { .. }
            | Command::CreateContinuousQuery { .. }
            | Command::RecordContinuousQueryRuns { .. }
            | Command::RecordRepository { .. }
            | Command::CreateSubscription { .. } => {}
            _ => return Err(ApiError::forbidden("this metadata command is not allowed through /move")),
        }
        let outcome = self.cores.propose(command).await.map_err(command_error)?;
        Ok(binary::encode(&outcome.id))
    }

    /// Takes the same precautions as `CREATE SUBSCRIPTION`, and returns its warnings after the ID.
    async fn create_durable_subscription(&self, command: Command) -> Result<Vec<u8>> {
        let environment = self.executor.environment();
        check_all_nodes_are_up(environment).map_err(|error| ApiError::bad_request(error.to_string()))?;
        let outcome = self.cores.propose(command).await.map_err(command_error)?;
        Ok(binary::encode(&(outcome.id, wait_for_all_nodes(environment).await)))
    }

    /// Reads a body, and reserves the memory for decoding and forwarding it.
    async fn read_transfer_body(
        &self,
        path: &str,
        head: &Head,
        body: RequestBody,
    ) -> Result<(Vec<u8>, Reservation)> {
        let headroom = content_length(&head.parts.headers).unwrap_or(0).min(self.pools.allowance);
        let (body, mut memory) = self.read_body(head, body.with_headroom(headroom)).await?.into_parts();
        let is_chunk = path == "file" && head.parameters.find("offset").is_some();
        let total = if is_chunk { 2 * body.len() as u64 } else { decoded_bytes(path, &body) };
        memory.grow_to(total, total).await?;
        Ok((body, memory))
    }

    fn parse_import_request(path: &str, head: &Head, body: Vec<u8>) -> Result<ImportRequest> {
        if path == "fields" {
            return Ok(ImportRequest::Fields(binary::decode_exact(&body).map_err(malformed)?));
        }
        if path == "restore" {
            return Ok(ImportRequest::Restore(binary::decode_exact(&body).map_err(malformed)?));
        }
        if path == "complete" {
            return Ok(ImportRequest::Complete(number_parameter(head, "import")?));
        }
        let name = number_parameter(head, "name")?;
        if head.parameters.find("offset").is_none() {
            let import_id = head.parameters.find("import").map(|_| number_parameter(head, "import"));
            let position = (!body.is_empty()).then(|| binary::decode_exact(&body).map_err(malformed));
            let (import_id, position) = (import_id.transpose()?, position.transpose()?);
            return Ok(ImportRequest::Finish { name, import_id, position });
        }
        let offset = number_parameter(head, "offset")?;
        Ok(ImportRequest::Chunk { name, offset, bytes: body })
    }

    fn nodes(&self) -> Option<&dyn Nodes> {
        self.executor.nodes().map(|nodes| &**nodes)
    }

    async fn file_request(&self, core: usize, request: FileRequest) -> Result<Vec<u8>> {
        match self.cores.call(core, CoreRequest::File(request)).await.map_err(storage_error)? {
            CoreReply::File(result) => result.map_err(storage_error),
            _ => Err(ApiError::internal("BUG: unexpected reply type from a core")),
        }
    }
}

/// Returns the memory for a body and for what it decodes into.
fn decoded_bytes(path: &str, mut body: &[u8]) -> u64 {
    let length = body.len() as u64;
    match path {
        "fields" => 3 * length + FIELD_BYTES * u64::take(&mut body).unwrap_or(0).min(length),
        _ => DECODED_BYTES_PER_BYTE * length,
    }
}

/// Decodes a body. Returns the memory that the request is charged.
#[cfg(feature = "sim")]
pub fn fuzz_transfer(path: &str, body: &[u8]) -> u64 {
    match path {
        "fields" => drop(binary::decode_exact(body).map(ImportRequest::Fields)),
        "restore" => drop(binary::decode_exact(body).map(ImportRequest::Restore)),
        _ => drop(decode_command(body)),
    }
    decoded_bytes(path, body)
}

impl From<ReplicaError> for ApiError {
    fn from(failure: ReplicaError) -> Self {
        match failure {
            ReplicaError::Unavailable(reason) => Self::overload(reason),
            ReplicaError::Rejected(_, EngineError::Closed) => Self::not_found("the node has no such shard"),
            ReplicaError::Rejected(_, error) => storage_error(error),
        }
    }
}

/// Removes the coverage from an encoded manifest. A backup has no use for it, and the tools of earlier
/// releases cannot read it.
fn without_coverage(bytes: Vec<u8>) -> Vec<u8> {
    Manifest::from_bytes(&bytes).map_or(bytes, |manifest| Manifest { coverage: None, ..manifest }.to_bytes())
}

fn shard_parameter(head: &Head) -> Result<ShardRef> {
    Ok(ShardRef {
        group: ShardGroupId(number_parameter(head, "group")?),
        shard: ShardId(number_parameter(head, "shard")?),
    })
}

/// Returns a format or a feature level, or 0 if the client's release does not send it.
fn version_parameter(head: &Head, name: &str) -> Result<u32> {
    let number = head.parameters.find(name).map_or(Ok(0), |_| number_parameter(head, name))?;
    Ok(u32::try_from(number).unwrap_or(u32::MAX))
}

fn number_parameter(head: &Head, name: &str) -> Result<u64> {
    let text = head.parameters.get(name);
    text.parse().map_err(|_| ApiError::bad_request(format!("{name} is not a number: {text}")))
}

#[cfg(test)]
mod tests {
    use tidemark_query::encode::Format;

    use super::*;

    #[test]
    fn responses_name_the_kinds_that_tools_act_on() {
        let check = |error: ApiError, status: u16, kind: Option<&str>| {
            let response = reply::error(&error, "", Format::default());
            let header = response.headers().get("X-Tidemark-Error-Kind").map(|it| it.to_str().unwrap());
            assert_eq!((response.status().as_u16(), header), (status, kind), "{error}");
        };
        let relayed = |error: &EngineError| {
            let received = binary::decode_exact(&binary::encode(error)).unwrap();
            ApiError::from(ReplicaError::Rejected(NodeId(2), received))
        };
        let uncommitted = |error: &EngineError| command_error(MetaError::Unavailable(error.to_string()));
        let corrupt = EngineError::Corrupted { file: "f".into(), offset: 1, what: "checksum".into() };
        let full = EngineError::DiskFull { free_bytes: 7 };
        let read_only = EngineError::ReadOnly { reason: "sync failed".into() };

        check(relayed(&corrupt), 500, Some("corrupt"));
        check(relayed(&EngineError::Invalid(corrupt.to_string())), 500, Some("corrupt"));
        check(relayed(&full), 503, Some("disk-full"));
        check(relayed(&read_only), 503, Some("read-only"));
        check(relayed(&EngineError::Closed), 404, None);
        check(relayed(&EngineError::QUERY_POOL_FULL), 503, None);
        check(uncommitted(&full), 503, Some("disk-full"));
        check(uncommitted(&read_only), 503, Some("read-only"));
        check(uncommitted(&EngineError::Closed), 503, None);
        check(command_error(MetaError::DatabaseNotFound(full.to_string())), 400, None);
        check(malformed(decode_command(&[127]).unwrap_err()), 400, Some("unknown-command"));
        check(malformed(decode_command(&[]).unwrap_err()), 400, None);
    }
}
