//! A storage in an S3 bucket.

pub(super) struct S3Storage;

impl S3Storage {
    /// `path` is the URL without `s3://`.
    pub(super) fn new(path: &str) -> crate::Result<super::local::LocalStorage> {
        Err(format!("s3://{path}: S3 is not supported"))
    }
}
