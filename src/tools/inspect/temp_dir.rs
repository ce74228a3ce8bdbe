//! A private temporary directory that is deleted on drop.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use super::super::{Result, named};

pub struct Scratch(pub PathBuf);

impl Scratch {
    pub fn new() -> Result<Self> {
        let mut tried = 0;
        loop {
            let folder =
                std::env::temp_dir().join(format!("tidemark-inspect-{}-{tried}", std::process::id()));
            match DirBuilder::new().mode(0o700).create(&folder) {
                Ok(()) => return Ok(Self(folder)),
                // A killed process with the same pid left this directory behind.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => tried += 1,
                Err(error) => return Err(named(&folder)(error)),
            }
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
