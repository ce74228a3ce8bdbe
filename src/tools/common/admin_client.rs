//! HTTP client for the server that a tool reads from or writes to. Requests to `/move/*` are idempotent, and
//! are retried after a lost connection or temporary overload. Failures that waiting cannot fix are returned
//! at once; see [`request_failure`]. A request for a replica names its owner, so any node can forward it.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use tidemark_cli::errln;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{self, BinaryCodec};
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::store::{ImportPosition, RestoreOutcome, RestoreRequest};
use tidemark_meta::codec::{FORMAT, FORMAT_WITHOUT_TAGS, decode_meta, encode_command};
use tidemark_meta::{BackupPoint, ClusterMeta, Command, FEATURE_LEVEL, ShardGroupInfo, ShardInfo};
use tidemark_shell::connection::{Connection, QueryRequest, RequestError};
use tidemark_shell::response::QueryResponse;

use super::request_failure;
use super::server_clock::ServerClock;
use crate::{Error, ErrorKind, Result, failed_to};

/// Bytes uploaded per request.
const CHUNK_BYTES: usize = 1 << 20;

/// Attempts per request. With exponential backoff, the pauses add up to about 50 seconds.
const MAX_ATTEMPTS: u32 = 10;
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);

/// Time allowed for a ping.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// Time allowed for a request, unless the server has to flush a shard, or to verify or rewrite one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(300);
const INSTALL_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Time allowed for recording a backup. It covers a leader election.
const RECORD_BACKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Fields per request, limited because their names may be long.
const MAX_FIELDS_PER_REQUEST: usize = 1024;

/// A client for the server that the tool reads from or writes to.
#[derive(Clone)]
pub(crate) struct AdminClient {
    pub connection: Connection,
    clock: ServerClock,
}

impl AdminClient {
    /// Contacts the server and reads its clock.
    pub(crate) fn new(connection: Connection) -> Result<Self> {
        // Unlike a query, this request explains a wrong address or login, and waits for a busy server.
        request(RetryPolicy::Backoff, &connection, "GET", "catalogue", &[("format", FORMAT.into())], None)?;
        let clock = ServerClock::remote(|| current_time(&connection))
            .map_err(|error| error.context("failed to read the server's clock"))?;
        Ok(Self { connection, clock })
    }

    /// Returns a client without contacting the server.
    #[cfg(test)]
    pub(crate) fn with_local_clock(connection: Connection) -> Self {
        Self { connection, clock: ServerClock::local() }
    }

    /// Returns a client that stays on the current node.
    pub(crate) fn pinned(&self) -> Self {
        Self { connection: self.connection.pinned(), clock: self.clock }
    }

    /// Returns the server's time in Unix nanoseconds.
    pub(crate) fn now_ns(&self) -> i64 {
        self.clock.now_ns()
    }

    /// Returns the time by which points may be left out as expired. Both the server's retention and the local
    /// clock have reached it, so that one wrong clock cannot lose points, even on the server's machine.
    pub(crate) fn expiry_ns(&self) -> Result<i64> {
        let time =
            match self.connection.with_timeout(REQUEST_TIMEOUT).exchange("GET", "move/expiry", &[], None) {
                // Earlier releases lack the route.
                Err(RequestError::Rejected { status: 404, .. }) => self.now_ns(),
                response => decode_response(&response.or_else(|_| self.get("expiry", &[]))?)?,
            };
        Ok(time.min(ServerClock::local().now_ns()))
    }

    pub(crate) fn metadata(&self) -> Result<ClusterMeta> {
        self.fetch_metadata(&[("format", FORMAT.into()), ("level", FEATURE_LEVEL.into())])
    }

    /// Like [`Self::metadata`], but may leave out the users, whose tokens can take megabytes.
    pub(crate) fn metadata_without_users(&self) -> Result<ClusterMeta> {
        self.fetch_metadata(&[("format", FORMAT.into()), ("level", FEATURE_LEVEL.into()), ("users", 0)])
    }

    fn fetch_metadata(&self, parameters: &[(&str, u64)]) -> Result<ClusterMeta> {
        let bytes = self.get("catalogue", parameters)?;
        decode_meta(&bytes).map_err(|error| format!("invalid metadata from the server: {}", error.0).into())
    }

    /// Returns whether the server runs release 0.1.1 or an earlier one, which has an older metadata format.
    pub(crate) fn is_previous_release(&self) -> Result<bool> {
        let bytes = self.get("catalogue", &[("format", FORMAT.into())])?;
        Ok(bytes.first().is_none_or(|format| *format < FORMAT_WITHOUT_TAGS))
    }

    /// Fails if the server does not respond, or if the client is pinned to a node that it should leave.
    pub(crate) fn ping(&self) -> Result<()> {
        if self.connection.abandon_pinned_node() {
            let url = self.connection.target().address.url();
            return Err(format!("{url} is unavailable; run the same command again to resume").into());
        }
        let (url, pinged) =
            (self.connection.target().address.url(), self.connection.with_timeout(PING_TIMEOUT).ping());
        pinged.map(drop).map_err(|failure| {
            Error::from(failure)
                .context(format!("{url} has stopped responding"))
                .advice("run the same command again to resume")
        })
    }

    /// Commits a metadata command. Returns the id of the object that it created or found.
    pub(crate) fn propose(&self, command: &Command) -> Result<u64> {
        let response = self.post("catalogue", &[], &encode_command(command))?;
        let Command::CreateDurableSubscription { name, .. } = command else {
            return decode_response(&response);
        };
        let (id, warnings): (u64, Vec<String>) = decode_response(&response)?;
        for warning in warnings {
            errln!("warning: subscription {name}: {warning}");
        }
        Ok(id)
    }

    /// Makes one short attempt to commit a command that a backup can do without.
    pub(crate) fn propose_once(&self, command: &Command) -> Result<(), RequestError> {
        let connection = self.connection.with_timeout(RECORD_BACKUP_TIMEOUT);
        connection.exchange("POST", "move/catalogue", &[], Some(&encode_command(command))).map(drop)
    }

    /// Records that a complete backup has just ended, for the server's metrics. Makes a single attempt. Fails
    /// if the server's release does not record backups.
    pub(crate) fn record_backup(&self) -> Result<()> {
        // The server replaces the time with that of its own clock.
        let reason: Error = match self.propose_once(&Command::RecordBackup { now: 0 }) {
            Ok(()) => return Ok(()),
            Err(RequestError::Rejected { status: 400, kind: ErrorKind::UnknownCommand, .. }) => {
                "the server's release does not have this metric".into()
            }
            Err(failure) => failure.into(),
        };
        Err(reason.context("failed to update tidemark_last_backup_timestamp_seconds"))
    }

    /// Returns the server's free disk space in bytes.
    pub(crate) fn free_space(&self) -> Result<u64> {
        decode_response(&self.get("room", &[])?)
    }

    /// Runs a `SELECT`, with timestamps in nanoseconds. Fails if the result may be incomplete.
    pub(crate) fn select(&self, statement: &str) -> Result<QueryResponse> {
        // `max-row-limit` truncates only responses that are not chunked.
        let (text, epoch) = (statement.to_owned(), "ns".to_owned());
        let query = QueryRequest { text, epoch, chunked: true, ..Default::default() };
        let response = self.connection.query_buffered(&query)?;
        let warning = response.results.iter().flat_map(|result| &result.messages).next();
        if let Some(problem) = response.first_error().or(warning.map(|warning| warning.text.as_str())) {
            return Err(Error::from_query_result(problem));
        }
        Ok(response)
    }

    /// Returns the timestamp for a backup that starts now, and the nodes that are unreachable.
    pub(crate) fn backup_point(&self) -> Result<BackupPoint> {
        decode_response(&self.get("moment", &[])?)
    }

    /// Registers field types with every node that owns a shard of the group, and returns the types that are
    /// in effect.
    pub(crate) fn register_fields(
        &self,
        group: &ShardGroupInfo,
        proposed: &[FieldDefinition],
    ) -> Result<Vec<FieldDefinition>> {
        let owner_shards =
            group.shards.iter().flat_map(|shard| shard.owners.iter().map(move |owner| (owner.node, shard)));
        let owners: BTreeMap<NodeId, &ShardInfo> = owner_shards.collect();
        let mut owners: Vec<_> = owners.into_iter().collect();
        // Contact the group's type authority first: it is the node that decides the types of new fields, and
        // the other owners must receive its decision.
        owners.sort_by_key(|(owner, _)| *owner != group.type_authority);
        let mut accepted = proposed.to_vec();
        for (owner, shard) in owners {
            let replica = ShardReplica::new(group, shard, owner);
            for chunk in accepted.chunks_mut(MAX_FIELDS_PER_REQUEST) {
                let body = binary::encode(&chunk.to_vec());
                let response = self.post("fields", &replica.0, &body)?;
                let effective_types: Vec<FieldDefinition> = decode_response(&response)?;
                if effective_types.len() != chunk.len() {
                    return Err("the server returned the wrong number of field types".into());
                }
                chunk.clone_from_slice(&effective_types);
            }
        }
        Ok(accepted)
    }

    /// Makes a replica add an uploaded file as its oldest.
    pub(crate) fn install(
        &self,
        replica: ShardReplica,
        upload_id: u64,
        import: &Import,
    ) -> Result<Installed> {
        let parameters = [("name", upload_id), ("import", import.id)];
        let body = import.position.as_ref().map(binary::encode).unwrap_or_default();
        decode_response(&self.post("file", &replica.with(&parameters), &body)?)
    }

    /// Marks an import as complete. Returns false if the replica lacks it.
    pub(crate) fn complete_import(&self, replica: ShardReplica, import_id: u64) -> Result<bool> {
        let parameters = [("import", import_id)];
        decode_response(&self.post("complete", &replica.with(&parameters), &[])?)
    }

    /// Uploads a file to a replica, which does not use it yet.
    pub(crate) fn upload(&self, replica: ShardReplica, upload_id: u64, path: &Path) -> Result<()> {
        let file = File::open(path).map_err(failed_to("open", path))?;
        let length = file.metadata().map_err(failed_to("stat", path))?.len();
        let mut chunk = Vec::new();
        for offset in (0..length).step_by(CHUNK_BYTES) {
            chunk.resize((length - offset).min(CHUNK_BYTES as u64) as usize, 0);
            file.read_exact_at(&mut chunk, offset).map_err(failed_to("read", path))?;
            let parameters = [("name", upload_id), ("offset", offset)];
            self.post("file", &replica.with(&parameters), &chunk)?;
        }
        Ok(())
    }

    /// Makes a replica verify its files, and add the uploaded ones.
    pub(crate) fn restore(&self, replica: ShardReplica, request: &RestoreRequest) -> Result<RestoreOutcome> {
        decode_response(&self.post("restore", &replica.0, &binary::encode(request))?)
    }

    /// Snapshots a shard on a replica that has all writes before `hlc_timestamp`, a hybrid logical clock
    /// timestamp. Returns that replica's node and its encoded manifest (the list of the shard's files).
    /// `suspect` is a node to avoid, because it has sent a corrupt file.
    pub(crate) fn snapshot_shard(
        &self,
        group: &ShardGroupInfo,
        shard: &ShardInfo,
        hlc_timestamp: u64,
        suspect: Option<NodeId>,
        retry: RetryPolicy,
    ) -> Result<(NodeId, Vec<u8>)> {
        let mut replica = vec![("group", group.id.0), ("shard", shard.id.0), ("clock", hlc_timestamp)];
        replica.push(("level", FEATURE_LEVEL.into()));
        replica.extend(suspect.map(|node| ("suspect", node.0)));
        decode_response(&request(retry, &self.connection, "GET", "files", &replica, None)?)
    }

    /// Downloads a byte range of a TSM file. `file` is the file's id in the replica's manifest.
    pub(crate) fn read_range(
        &self,
        replica: ShardReplica,
        file: u64,
        offset: u64,
        length: u64,
    ) -> Result<Vec<u8>> {
        let range = [("name", file), ("offset", offset), ("length", length)];
        self.get("file", &replica.with(&range))
    }

    fn get(&self, path: &str, parameters: &[(&str, u64)]) -> Result<Vec<u8>> {
        request(RetryPolicy::Backoff, &self.connection, "GET", path, parameters, None)
    }

    fn post(&self, path: &str, parameters: &[(&str, u64)], body: &[u8]) -> Result<Vec<u8>> {
        request(RetryPolicy::Backoff, &self.connection, "POST", path, parameters, Some(body))
    }
}

/// What all owners of a shard must agree on when they add the same files.
pub(crate) struct Import {
    pub id: u64,
    /// What the previous owner returned, or `None` for the first.
    pub position: Option<ImportPosition>,
}

/// Where a replica has added files, or `None` if it cannot add them at the requested position.
pub(crate) type Installed = Option<ImportPosition>;

/// Whether to retry a request after a temporary failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// Make up to `MAX_ATTEMPTS` attempts.
    Backoff,
    /// Make one attempt, because the replicas are already known to be unreachable.
    Never,
}

/// The query parameters that identify one replica of a shard.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardReplica([(&'static str, u64); 3]);

impl ShardReplica {
    pub(crate) fn new(group: &ShardGroupInfo, shard: &ShardInfo, owner: NodeId) -> Self {
        Self([("group", group.id.0), ("shard", shard.id.0), ("node", owner.0)])
    }

    fn with(&self, extra_parameters: &[(&'static str, u64)]) -> Vec<(&'static str, u64)> {
        [&self.0[..], extra_parameters].concat()
    }
}

fn current_time(connection: &Connection) -> Result<i64> {
    let connection = connection.with_timeout(REQUEST_TIMEOUT);
    let query = QueryRequest { text: "SHOW DIAGNOSTICS FOR 'system'".to_owned(), ..QueryRequest::default() };
    let response = connection.query_buffered(&query).unwrap_or_default();
    let queried = response.series().find_map(|series| {
        series.values.first()?.get(series.columns.iter().position(|name| name == "currentTime")?)
    });
    let time = match queried {
        Some(time) => time.clone(),
        // This response is far larger, but the limits on queries do not apply to it.
        None => {
            let vars = connection.request_json("GET", "debug/vars", &[])?;
            vars["system"]["currentTime"].clone()
        }
    };
    let parsed = time.as_str().and_then(|text| chrono::DateTime::parse_from_rfc3339(text).ok());
    parsed.and_then(|it| it.timestamp_nanos_opt()).ok_or_else(|| format!("invalid time: {time}").into())
}

fn decode_response<T: BinaryCodec>(bytes: &[u8]) -> Result<T> {
    binary::decode_exact(bytes)
        .map_err(|error| format!("invalid response from the server: {}", error.0).into())
}

/// Sends a request. If `retry` allows it, retries temporary failures with exponential backoff, and prints a
/// note before the first retry.
fn request(
    retry: RetryPolicy,
    connection: &Connection,
    method: &str,
    path: &str,
    parameters: &[(&str, u64)],
    body: Option<&[u8]>,
) -> Result<Vec<u8>> {
    let connection = &connection.with_timeout(match path {
        "restore" => INSTALL_TIMEOUT,
        "file" if parameters.iter().any(|(name, _)| *name == "import") => INSTALL_TIMEOUT,
        "files" => FLUSH_TIMEOUT,
        _ => REQUEST_TIMEOUT,
    });
    let path = format!("move/{path}");
    let values: Vec<String> = parameters.iter().map(|(_, value)| value.to_string()).collect();
    let names = parameters.iter().map(|(name, _)| *name);
    let parameters: Vec<(&str, &str)> = names.zip(values.iter().map(String::as_str)).collect();
    // A server that has never responded is not worth waiting for, because the address is probably wrong.
    let is_first = !connection.has_exchanged();
    let version = match is_first {
        true => connection.with_timeout(PING_TIMEOUT).ping(),
        false => Ok(None),
    };
    let version =
        version.map_err(|failure| request_failure::explain_unreachable(connection.target(), &failure))?;
    let mut backoff = INITIAL_BACKOFF;
    let (mut attempts, mut first_failure) = (0, None);
    loop {
        attempts += 1;
        let failure = match connection.exchange(method, &path, &parameters, body) {
            Ok(response) => return Ok(response),
            Err(failure) => failure,
        };
        let target = connection.target();
        if is_first
            && let Some(error) = request_failure::explain_refusal(target, version.as_deref(), &failure)
        {
            return Err(error);
        }
        let node = parameters.iter().find(|(name, _)| *name == "node").map(|(_, id)| *id);
        let reason = request_failure::temporary_reason(target, node, &failure)?;
        if retry == RetryPolicy::Never || connection.abandon_pinned_node() {
            return Err(reason);
        }
        let total_wait = INITIAL_BACKOFF * (2u32.pow(MAX_ATTEMPTS - 1) - 1);
        if attempts == MAX_ATTEMPTS || first_failure.get_or_insert_with(Instant::now).elapsed() > total_wait {
            return Err(reason.reword(|reason| format!("{reason} (gave up after {attempts} attempts)")));
        }
        if attempts == 1 {
            errln!("note: {reason}; retrying for up to {} s", total_wait.as_secs());
        }
        std::thread::sleep(backoff);
        backoff *= 2;
    }
}
