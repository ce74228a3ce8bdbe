//! A storage in an S3 bucket, on AWS or on a compatible server. The server must list and return an object as
//! soon as it has acknowledged the write.
//!
//! ```text
//! listing, download, upload, lock, bucket   the operations
//! client, signals                           HTTP requests, timeouts and retries; stopping them
//! config, endpoint, credentials, settings   the URL, and the AWS CLI's variables and files
//! signature, xml, error                     the protocol's formats
//! ```

mod bucket;
mod client;
mod config;
mod credentials;
mod download;
mod endpoint;
mod error;
mod listing;
mod lock;
mod settings;
mod signals;
mod signature;
#[cfg(test)]
mod tests;
mod upload;
mod xml;

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tidemark_cli::errln;
use ureq::http::Method;

use self::client::{Client, Payload, Request};
use self::config::Config;
use self::download::Download;
use self::lock::S3Lock;
use super::{Access, Lock, Object, Storage};
use crate::{Result, failed_to};

pub(super) struct S3Storage {
    client: Arc<Client>,
}

impl S3Storage {
    /// `path` is the URL without `s3://`. Reads the settings and credentials, but sends no request.
    pub(super) fn new(path: &str) -> Result<Self> {
        Config::new(path, &|name| std::env::var(name).ok()).map(Self::with_config)
    }

    fn with_config(config: Config) -> Self {
        Self { client: Arc::new(Client::new(config)) }
    }
}

impl Storage for S3Storage {
    fn location(&self, key: &str) -> String {
        self.client.config.location(key)
    }

    fn top_level_names(&self) -> Result<Vec<String>> {
        listing::top_level_names(&self.client).map_err(self.client.failed_to("list", ""))
    }

    fn list(&self, dir: &str) -> Result<Vec<Object>> {
        listing::objects(&self.client, dir).map_err(self.client.failed_to("list", dir))
    }

    fn stat(&self, key: &str) -> Result<Option<Object>> {
        let stat = || {
            let Some(head) = self.client.head(key)? else { return Ok(None) };
            Ok(Some(Object { key: key.to_owned(), bytes: head.content_length()?, stamp: head.etag()? }))
        };
        stat().map_err(self.client.failed_to("stat", key))
    }

    fn open(&self, key: &str) -> Result<Option<Box<dyn Read + Send + '_>>> {
        let download = Download::start(&self.client, key).map_err(self.client.failed_to("read", key))?;
        Ok(download.map(|download| Box::new(download) as _))
    }

    fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        upload::put(&self.client, key, &Payload::bytes(bytes)).map_err(self.client.failed_to("write", key))
    }

    fn put_file(&self, key: &str, path: &Path) -> Result<()> {
        let file = File::open(path).map_err(failed_to("open", path))?;
        upload::put_file(&self.client, key, &file).map_err(self.client.failed_to("write", key))?;
        fs::remove_file(path).map_err(failed_to("delete", path))
    }

    fn delete(&self, key: &str) -> Result<()> {
        let request = Request::object(Method::DELETE, key);
        self.client.delete(&request).map_err(self.client.failed_to("delete", key))
    }

    fn abort_uploads(&self, is_ours: &dyn Fn(&str) -> bool) -> Result<()> {
        let uploads =
            listing::uploads(&self.client).map_err(self.client.failed_to("list the uploads to", ""))?;
        uploads.iter().filter(|(key, _)| is_ours(key)).try_for_each(|(key, id)| {
            let request = upload::abort_request(key, id);
            self.client.delete(&request).map_err(self.client.failed_to("abort an upload of", key))
        })
    }

    fn local_path(&self, _: &str) -> Option<PathBuf> {
        None
    }

    /// Also warns a command that changes the repository about the bucket's settings.
    fn lock(&self, access: Access) -> Result<Box<dyn Lock>> {
        let lock = S3Lock::acquire(&self.client, access)?;
        if access != Access::Read {
            bucket::warnings(&self.client).iter().for_each(|warning| errln!("note: {warning}"));
        }
        Ok(Box::new(lock))
    }
}
