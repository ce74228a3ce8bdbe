//! Implements `-import`, which loads an `influx_inspect` export, any other line protocol file, or CSV.
//!
//! 1. [`input`] opens the file or pipe, and [`source`] decodes it.
//! 2. [`line_protocol`] or [`csv`] checks it, and then passes its points to the [`writer`].
//! 3. [`delivery`] sends each batch, and [`report`] finds the lines that the server has rejected. They are
//!    printed, or saved by [`rejects`].
//! 4. With `-resume`, [`resume`] saves the acknowledged position after every batch.

mod batch;
mod csv;
mod delivery;
mod destination;
mod foreign;
mod heading;
mod input;
mod last_line;
mod line_protocol;
mod lines;
mod log;
mod rejects;
mod report;
mod resume;
mod schema;
mod source;
mod statements;
mod times;
mod writer;

use std::path::Path;

use tidemark_cli::shell::Flags;

use super::error::Result;
use super::session::Session;
use destination::Destination;
use input::{Input, format_path_error};
use resume::Position;

/// Fails if a flag of the import is given in a mode that would ignore it.
pub(crate) fn check_flags(flags: &Flags) -> Result {
    let is_import = flags.import && flags.execute.is_empty();
    if !flags.rp.is_empty() && !is_import {
        return Err("-rp applies only to -import".into());
    }
    let is_csv = is_import && flags.format.eq_ignore_ascii_case("csv");
    let is_export = flags.export && !flags.import;
    match csv::given_flags(flags).find(|flag| !(is_csv || is_export && *flag == "-measurement")) {
        Some(flag) => Err(format!("{flag} needs -import -format csv").into()),
        None => Ok(()),
    }
}

/// Imports the file given by `-path`.
pub(crate) fn run(session: &Session, flags: &Flags) -> Result {
    if flags.path.is_empty() {
        return Err("file argument required".into());
    }
    let precision = times::parse_precision(&flags.precision)?;
    let position = starting_position(flags)?;
    let path = Path::new(&flags.path);
    let read_error = |error| format_path_error(path, &error);
    let mut input = Input::open(path, flags.compressed).map_err(read_error)?;
    match csv::is_selected(flags, &mut input).map_err(read_error)? {
        true => csv::run(session, flags, input, position, precision),
        false => line_protocol::run(session, flags, input, position, precision),
    }
}

/// Returns the saved position with `-resume`, and otherwise the start of the file.
fn starting_position(flags: &Flags) -> Result<Position> {
    let (path, mut position) = (Path::new(&flags.path), Position::default());
    if flags.path != "-" {
        let identity = resume::identity(path).map_err(|error| format_path_error(path, &error))?;
        if flags.resume {
            // An import that has stored nothing must not impose its flags on the next one.
            let saved = resume::load(&resume::path_for(path), &identity)?;
            position = if saved.has_begun() { saved } else { position };
        }
        position.identity = identity;
    } else if flags.resume {
        return Err("cannot use -resume when importing from standard input".into());
    }
    let destination = Destination::new(flags);
    if position.has_begun() && !destination.continues(&position) {
        return Err(resume::mismatch(path, "another -database or -newdb: repeat its flags"));
    }
    if position.has_begun() && position.rp != flags.rp {
        return Err(resume::mismatch(path, "another -rp: repeat its flags"));
    }
    if position.database_flag.as_ref().is_none_or(String::is_empty) {
        position.database_flag = Some(flags.database.clone());
    }
    position.newdb.clone_from(&flags.newdb);
    position.rp.clone_from(&flags.rp);
    if position.database.is_empty() {
        destination.name().clone_into(&mut position.database);
    }
    if position.retention_policy.is_empty() {
        position.retention_policy.clone_from(&flags.rp);
    }
    Ok(position)
}
