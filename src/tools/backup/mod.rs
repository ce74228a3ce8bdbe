//! The `backup` and `restore` commands.

pub mod create;
pub mod portable;
pub mod restore;
