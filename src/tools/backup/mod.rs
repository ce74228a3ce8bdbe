//! The `backup` and `restore` commands.

pub(crate) mod create;
pub(crate) mod portable;
pub(crate) mod restore;
mod target;
