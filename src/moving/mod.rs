//! Programs that bring data from one server to another: `tidemarkd move-in`, which takes over an InfluxDB 1.x, `move-out`, the way
//! back, `backup` and `restore`; and `inspect`, which only looks.
//!
//! They are clients of a server that runs, or start one for themselves on the folders of a stopped one; they block, and know
//! nothing of cores. A move goes group of shards by group of shards:
//!
//! ```text
//! source.rs   what there is: a server's folders, or backups (archives.rs)
//! inputs.rs   files and WAL of a group → its series in order, each with its fields
//! columns.rs  a series → rows
//! slices.rs   rows → TSM files of ours, one or more for each shard they go to
//! convert.rs  all of it for one group, read back, compared, and handed over (target.rs)
//! ```
//! What a group came to is kept on disk (work.rs): a move that was ended anyhow goes on with the next one.

mod archives;
mod backup;
mod catalogue;
mod columns;
mod convert;
mod directory;
mod fields;
mod flags;
mod groups;
mod influxdb_files;
mod inputs;
mod inspect;
mod left_out;
mod move_in;
mod move_out;
mod own_server;
mod owner;
mod portable;
mod report;
mod restore;
mod slices;
mod source;
mod survey;
mod target;
mod work;

pub use backup::backup;
pub(crate) use backup::{is_backup, is_data_directory};
pub use inspect::inspect;
pub use move_in::move_in;
pub use move_out::move_out;
pub use restore::restore;

/// Why a move ends early, in a sentence for the operator.
type Result<T, E = String> = std::result::Result<T, E>;

/// An error with the name of what it is about.
fn named<E: std::fmt::Display>(path: &std::path::Path) -> impl Fn(E) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}
