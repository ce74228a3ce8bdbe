//! `/move/…`: the API for the backup, restore, import and export tools. It requires an administrator. Request
//! and response bodies use the binary codec.
//!
//! ```text
//! GET  catalogue                                        returns the cluster metadata
//! POST catalogue                                        applies a command, returns the new ID
//! GET  room                                             returns the free disk space in bytes
//! GET  moment                                           waits for replication, returns a backup point
//! GET  files?group=&shard=&clock=                       flushes a shard, returns its node and manifest
//! GET  file?group=&shard=&node=&name=&offset=&length=   returns a byte range of a file, by number
//! POST fields?group=&shard=&node=                       proposes field types, returns those in effect
//! POST file?group=&shard=&node=&name=&offset=           uploads part of a TSM file
//! POST file?group=&shard=&node=&name=                   imports the file; existing points win
//! ```
//! `node` may be any owner of the shard.

use std::rc::Rc;

use http::{HeaderValue, Method, Response};
use tidemark_engine::Error as EngineError;
use tidemark_engine::model::binary::{self, Malformed};
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_meta::codec::{decode_command, encode_data};
use tidemark_meta::{Command, MetaError};
use tidemark_net::http1::{Answer, RequestBody};

use super::origin::is_from_another_site;
use super::{Head, Http, reply};
use crate::cluster::Nodes;
use crate::cluster::repair::backup_source::{self, Brought, Failure};
use crate::cores::{CoreReply, CoreRequest, FileRequest};
use crate::error::ApiError;

const BYTES: HeaderValue = HeaderValue::from_static("application/octet-stream");

type Result<T> = std::result::Result<T, ApiError>;

fn malformed(Malformed(what): Malformed) -> ApiError {
    ApiError::bad_request(format!("malformed: {what}"))
}

impl Http {
    pub(crate) async fn moving(self: &Rc<Self>, head: &Head, body: RequestBody) -> Result<Response<Answer>> {
        if is_from_another_site(&head.parts.method, &head.parts.headers) {
            return Err(ApiError::forbidden("cross-site requests to /move are not allowed"));
        }
        self.authorize_admin(head).await?;
        let is_question = head.parts.method == Method::GET;
        let answer = match head.parts.uri.path().rsplit('/').next().unwrap_or_default() {
            "catalogue" if is_question => {
                self.cores.catch_up().await;
                encode_data(&self.cores.view().current())
            }
            "catalogue" => self.change_catalogue(&self.body(head, body).await?).await?,
            "room" => self.file(0, FileRequest::Room).await?,
            "moment" => binary::bytes_of(&backup_source::moment(&self.cores, self.nodes()).await),
            "files" => {
                let (shard, clock) = (shard_of(head)?, number(head, "clock")?);
                binary::bytes_of(&backup_source::list(&self.cores, self.nodes(), shard, clock).await?)
            }
            _ if is_question => {
                let (shard, node) = (shard_of(head)?, NodeId(number(head, "node")?));
                let piece = (number(head, "name")?, number(head, "offset")?, number(head, "length")?);
                backup_source::read(&self.cores, self.nodes(), node, shard, piece).await?
            }
            path => {
                let (shard, node) = (shard_of(head)?, NodeId(number(head, "node")?));
                let brought = self.brought(path, head, body).await?;
                backup_source::bring(&self.cores, self.nodes(), node, shard, brought).await?
            }
        };
        Ok(reply::whole(200, BYTES, answer))
    }

    async fn change_catalogue(&self, body: &[u8]) -> Result<Vec<u8>> {
        let mut command = decode_command(body).map_err(malformed)?;
        match &mut command {
            Command::CreateShardGroup { slices, .. } | Command::CreateShardGroupOver { slices, .. } => {
                *slices = self.config.engine.slices;
            }
            Command::CreateDatabase { .. }
            | Command::CreateRetentionPolicy { .. }
            | Command::AlterRetentionPolicy { .. }
            | Command::CreateUser { .. }
            | Command::SetPrivilege { .. }
            | Command::NoteContinuousQueryRuns { .. }
            | Command::CreateSubscription { .. } => {}
            _ => return Err(ApiError::forbidden("this metadata command is not allowed through /move")),
        }
        let outcome = self.cores.propose(command).await.map_err(|error| match error {
            MetaError::Unavailable(_) => ApiError::overload(error.to_string()),
            error => ApiError::bad_request(error.to_string()),
        })?;
        Ok(binary::bytes_of(&outcome.id))
    }

    async fn brought(self: &Rc<Self>, path: &str, head: &Head, body: RequestBody) -> Result<Brought> {
        if path == "fields" {
            return Ok(Brought::Fields(binary::whole(&self.body(head, body).await?).map_err(malformed)?));
        }
        let name = number(head, "name")?;
        if head.parameters.find("offset").is_none() {
            return Ok(Brought::Whole { name });
        }
        let offset = number(head, "offset")?;
        Ok(Brought::Part { name, offset, bytes: self.body(head, body).await?.to_vec() })
    }

    fn nodes(&self) -> Option<&dyn Nodes> {
        self.executor.nodes().map(|nodes| &**nodes)
    }

    async fn file(&self, core: usize, request: FileRequest) -> Result<Vec<u8>> {
        match self.cores.call(core, CoreRequest::File(request)).await? {
            CoreReply::File(answer) => Ok(answer?),
            _ => Err(ApiError::internal("BUG: unexpected reply type from a core")),
        }
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Away(why) => Self::overload(why),
            Failure::Refused(_, EngineError::Closed) => Self::not_found("the node has no such shard"),
            Failure::Refused(_, error) => error.into(),
        }
    }
}

fn shard_of(head: &Head) -> Result<ShardRef> {
    Ok(ShardRef { group: ShardGroupId(number(head, "group")?), shard: ShardId(number(head, "shard")?) })
}

fn number(head: &Head, name: &str) -> Result<u64> {
    let text = head.parameters.get(name);
    text.parse().map_err(|_| ApiError::bad_request(format!("{name} is not a number: {text}")))
}
