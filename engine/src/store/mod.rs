//! The storage for one core: its shards and the WAL that they share.
//!
//! [`Store`] is a cheaply cloneable handle that must stay on its core. Three kinds of task use it:
//!
//! * **Requests** call `write`, `delete`, `read_views` and the field type methods. A write is durable once it
//!   returns.
//! * **The commit loop** runs for the lifetime of the store. It takes all queued writes, persists them in one
//!   WAL record, applies them to the caches in arrival order, and wakes the callers. After startup it also
//!   applies the WAL entries whose replay was deferred.
//! * **The background task** calls [`Store::background_step`] until it returns `IdleUntil`, then sleeps until
//!   that time or until [`Store::wait_for_background_work`] returns. Each call yields frequently.
//!
//! To write a batch, call [`Store::resolve_types`] unless [`Store::accepts_types`], and then `write`.
//!
//! The *field type authority* is the core that decides a shard group's field types.

mod background;
mod commit;
mod conflicts;
mod delete;
mod digest;
mod export;
mod export_cache;
mod export_older;
mod field_types;
mod group_removal;
mod import;
mod import_position;
mod lifecycle;
mod live_fields;
mod memory;
mod options;
mod read_only;
mod redelivery;
mod removal;
mod repair;
mod replay;
mod replication;
mod request;
mod rescue;
mod restore;
mod restore_write;
mod salvage;
mod scrub;
mod shard_stats;
mod shards;
mod state;
mod stats;
mod sweep;
mod union;
mod verify;
mod versions;

pub use crate::shard::DIGEST_RANGES;
pub use crate::wal::EntryKind;
pub use background::Step;
pub use commit::pause::CommitPacer;
pub use digest::{Digest, DigestContext, RangeDigest};
pub use import_position::ImportPosition;
pub use live_fields::FileOrigin;
pub use options::{Placement, StoreOptions};
pub use repair::Transfer;
pub use replay::foreign::{ForeignEntries, ForeignEntry};
pub use replay::state::ReplayedWal;
pub use replication::ReplicaChanges;
pub use request::{DeleteRequest, DropReason, ShardWrite, WriteOutcome};
pub use rescue::FileIdentity;
pub use restore::{RestoreOutcome, RestoreRequest};
pub use state::Store;
pub use state::removal::FileCleanupProblem;
pub use sweep::{LiveShards, SweepReport};
pub use union::upload_id;
pub use verify::VerifyCursor;
