//! The storage under a backup repository: a local directory or an S3 bucket.
//!
//! A storage holds *objects*, which are named by keys such as `files/1/2/abc.tsm`. It knows nothing about
//! their contents.

mod backend;
mod local;
mod s3;
#[cfg(test)]
mod tests;

use std::path::Path;

pub(crate) use self::backend::{Access, LOCKS_DIR, Lock, Object, Storage};
use crate::Result;

/// Opens a directory, or a URL of the form `s3://bucket/prefix`. Creates nothing.
pub(crate) fn open(location: &Path) -> Result<Box<dyn Storage>> {
    let text = location.to_string_lossy();
    match text.split_once("://").filter(|(scheme, _)| scheme.chars().all(|c| c.is_ascii_alphanumeric())) {
        _ if text.is_empty() => Err("the location of the backup is empty".into()),
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => Ok(Box::new(s3::S3Storage::new(rest)?)),
        Some((scheme, _)) => {
            Err(format!("{scheme}:// is not supported; use a directory or s3://BUCKET/PREFIX").into())
        }
        None if text.starts_with("s3:") => Err(format!("invalid URL {text}; use s3://BUCKET/PREFIX").into()),
        None => Ok(Box::new(local::LocalStorage::new(location))),
    }
}
