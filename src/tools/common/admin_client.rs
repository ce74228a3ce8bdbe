//! HTTP client for the server that a tool reads from or writes to. Requests to `/move/*` are idempotent, and
//! are retried after connection failures and temporary overload.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::{self, Coded};
use tidemark_meta::codec::{decode_data, encode_command};
use tidemark_meta::{Command, Data, Moment, ShardGroupInfo, ShardInfo};
use tidemark_shell::connection::{Ask, Connection, Failure};

use crate::{Result, named};

/// Bytes uploaded per request.
const PART_BYTES: usize = 1 << 20;

/// Attempts per request. With exponential backoff, the pauses add up to about 50 seconds.
const TRIES_MAX: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// Fields per request, limited because their names may be long.
const FIELDS_MAX: usize = 1024;

#[derive(Clone)]
pub struct Target {
    pub connection: Connection,
}

impl Target {
    pub fn catalogue(&self) -> Result<Data> {
        let bytes = ask(&self.connection, "GET", "catalogue", &[], None)?;
        decode_data(&bytes).map_err(|error| format!("invalid metadata from the server: {}", error.0))
    }

    /// Commits a metadata command. Returns the id of the object that it created or found.
    pub fn propose(&self, command: &Command) -> Result<u64> {
        let answer = ask(&self.connection, "POST", "catalogue", &[], Some(&encode_command(command)))?;
        answer_of(&answer)
    }

    /// Returns the server's free disk space in bytes.
    pub fn room(&self) -> Result<u64> {
        answer_of(&ask(&self.connection, "GET", "room", &[], None)?)
    }

    /// Executes an InfluxQL statement.
    pub fn execute(&self, statement: &str) -> Result<()> {
        let asked = Ask { text: statement.to_owned(), ..Ask::default() };
        let answer = self.connection.query_whole(&asked).map_err(|failure| failure.to_string())?;
        answer.first_error().map_or(Ok(()), |error| Err(error.to_owned()))
    }

    /// Returns the backup point for a backup that starts now.
    pub fn moment(&self) -> Result<Moment> {
        answer_of(&ask(&self.connection, "GET", "moment", &[], None)?)
    }

    /// Registers field types with every owner in a shard group, and returns the types that are in effect.
    pub fn fields(&self, group: &ShardGroupInfo, asked: &[FieldDefinition]) -> Result<Vec<FieldDefinition>> {
        let owned =
            group.shards.iter().flat_map(|shard| shard.owners.iter().map(move |owner| (owner.node, shard)));
        let owners: BTreeMap<NodeId, &ShardInfo> = owned.collect();
        let mut owners: Vec<_> = owners.into_iter().collect();
        // Contact the field type authority first.
        owners.sort_by_key(|(owner, _)| *owner != group.registrar);
        let mut held = asked.to_vec();
        for (owner, shard) in owners {
            let place = Place::of(group, shard, owner);
            for part in held.chunks_mut(FIELDS_MAX) {
                let body = binary::bytes_of(&part.to_vec());
                let answer = place.ask(&self.connection, "POST", "fields", &[], Some(&body))?;
                let decided: Vec<FieldDefinition> = answer_of(&answer)?;
                if decided.len() != part.len() {
                    return Err("the server returned the wrong number of field types".to_owned());
                }
                part.clone_from_slice(&decided);
            }
        }
        Ok(held)
    }

    /// Uploads a file to every owner of the shard.
    pub fn send(&self, group: &ShardGroupInfo, shard: &ShardInfo, name: u64, path: &Path) -> Result<()> {
        let file = File::open(path).map_err(named(path))?;
        let length = file.metadata().map_err(named(path))?.len();
        let mut part = Vec::new();
        for owner in &shard.owners {
            let place = Place::of(group, shard, owner.node);
            for offset in (0..length).step_by(PART_BYTES) {
                part.resize((length - offset).min(PART_BYTES as u64) as usize, 0);
                file.read_exact_at(&mut part, offset).map_err(named(path))?;
                let at = [("name", name), ("offset", offset)];
                place.ask(&self.connection, "POST", "file", &at, Some(&part))?;
            }
            place.ask(&self.connection, "POST", "file", &[("name", name)], Some(&[]))?;
        }
        Ok(())
    }

    /// Snapshots a shard on a replica that has all writes before `clock`. Returns that replica and its
    /// manifest.
    pub fn files(
        &self,
        group: &ShardGroupInfo,
        shard: &ShardInfo,
        clock: u64,
        patience: Patience,
    ) -> Result<(NodeId, Vec<u8>)> {
        let place = [("group", group.id.0), ("shard", shard.id.0), ("clock", clock)];
        answer_of(&ask_with(patience, &self.connection, "GET", "files", &place, None)?)
    }

    /// Downloads a byte range of a file in a replica's manifest.
    pub fn part(&self, place: Place, file: u64, offset: u64, length: u64) -> Result<Vec<u8>> {
        let piece = [("name", file), ("offset", offset), ("length", length)];
        place.ask(&self.connection, "GET", "file", &piece, None)
    }
}

/// Whether to retry a request after a temporary failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// Make up to `MAX_ATTEMPTS` attempts.
    Usual,
    /// Make one attempt, because the replicas are already known to be unreachable.
    None,
}

/// The query parameters that identify one replica of a shard.
#[derive(Debug, Clone, Copy)]
pub struct Place([(&'static str, u64); 3]);

impl Place {
    pub fn of(group: &ShardGroupInfo, shard: &ShardInfo, owner: NodeId) -> Self {
        Self([("group", group.id.0), ("shard", shard.id.0), ("node", owner.0)])
    }

    fn ask(
        &self,
        connection: &Connection,
        method: &str,
        path: &str,
        more: &[(&str, u64)],
        body: Option<&[u8]>,
    ) -> Result<Vec<u8>> {
        ask(connection, method, path, &[&self.0[..], more].concat(), body)
    }
}

fn answer_of<T: Coded>(bytes: &[u8]) -> Result<T> {
    binary::whole(bytes).map_err(|error| format!("invalid response from the server: {}", error.0))
}

/// Sends a request, retrying temporary failures with exponential backoff.
fn ask(
    connection: &Connection,
    method: &str,
    path: &str,
    parameters: &[(&str, u64)],
    body: Option<&[u8]>,
) -> Result<Vec<u8>> {
    ask_with(Patience::Usual, connection, method, path, parameters, body)
}

fn ask_with(
    patience: Patience,
    connection: &Connection,
    method: &str,
    path: &str,
    parameters: &[(&str, u64)],
    body: Option<&[u8]>,
) -> Result<Vec<u8>> {
    let path = format!("move/{path}");
    let texts: Vec<String> = parameters.iter().map(|(_, value)| value.to_string()).collect();
    let names = parameters.iter().map(|(name, _)| *name);
    let parameters: Vec<(&str, &str)> = names.zip(texts.iter().map(String::as_str)).collect();
    let mut pause = PAUSE_MIN;
    let mut tried = 0;
    loop {
        tried += 1;
        let failure = match connection.exchange(method, &path, &parameters, body) {
            Ok(answer) => return Ok(answer),
            Err(failure) => failure,
        };
        let may_change =
            matches!(&failure, Failure::Unreachable(_) | Failure::Refused { status: 429 | 502.., .. });
        if !may_change || tried == TRIES_MAX || patience == Patience::None {
            return Err(failure.to_string());
        }
        std::thread::sleep(pause);
        pause *= 2;
    }
}
