//! Uploads a file, in parts if it is large. The object appears only when all of it has arrived.

use std::fs::File;

use ring::rand::{SystemRandom, generate};
use ureq::http::Method;

use super::client::{Client, Payload, Request};
use super::error::{S3Error, S3Result, file_error};
use super::signature::hex;
use super::xml;

/// S3's limit for one upload.
const PARTS_MAX: u64 = 10_000;

/// Metadata with a random value that identifies the multipart upload that created an object.
const UPLOAD_TAG: &str = "x-amz-meta-tidemark-upload";

/// Returns 32 random hexadecimal digits.
pub(super) fn random_id() -> S3Result<String> {
    let bytes = generate::<[u8; 16]>(&SystemRandom::new());
    Ok(hex(&bytes.map_err(|_| S3Error::Permanent("failed to generate a random id".to_owned()))?.expose()))
}

pub(super) fn upload(client: &Client, key: &str, file: &File) -> S3Result<()> {
    let length = file.metadata().map_err(file_error)?.len();
    if length <= client.config.part_bytes {
        let payload = Payload::file(file, 0..length).map_err(file_error)?;
        return client.send(&Request::object(Method::PUT, key).payload(payload)).map(drop);
    }
    let upload = MultipartUpload::create(client, key)?;
    let result = upload.send_parts(file, length).and_then(|etags| upload.complete(&etags));
    if result.is_err() {
        // If this fails too, `Storage::abort_uploads` removes the parts later.
        let _ = client.delete(&abort_request(key, &upload.id).best_effort());
    }
    result
}

pub(super) fn abort_request<'a>(key: &'a str, upload_id: &str) -> Request<'a> {
    Request::object(Method::DELETE, key).query("uploadId", upload_id)
}

/// Returns the preferred part size, or a larger one if the file would have too many parts.
pub(super) fn part_bytes(preferred: u64, length: u64) -> u64 {
    preferred.max(length.div_ceil(PARTS_MAX))
}

struct MultipartUpload<'a> {
    client: &'a Client,
    key: &'a str,
    id: String,
    /// The value of [`UPLOAD_TAG`].
    tag: String,
}

impl<'a> MultipartUpload<'a> {
    fn create(client: &'a Client, key: &'a str) -> S3Result<Self> {
        let tag = random_id()?;
        let request = Request::object(Method::POST, key)
            .query("uploads", "")
            .header(UPLOAD_TAG, &tag)
            .payload(Payload::bytes(&[]));
        let id = client.fetch(&request, |response| {
            response
                .parse("InitiateMultipartUploadResult", |result| Ok(result.required("UploadId")?.to_owned()))
        })?;
        Ok(Self { client, key, id, tag })
    }

    /// Returns the ETag of each part.
    fn send_parts(&self, file: &File, length: u64) -> S3Result<Vec<String>> {
        let part_bytes = part_bytes(self.client.config.part_bytes, length);
        let send = |index: u64| {
            let range = index * part_bytes..length.min((index + 1) * part_bytes);
            let request = Request::object(Method::PUT, self.key)
                .query("partNumber", index + 1)
                .query("uploadId", &self.id)
                .payload(Payload::file(file, range).map_err(file_error)?);
            self.client.send(&request)?.etag()
        };
        (0..length.div_ceil(part_bytes)).map(send).collect()
    }

    fn complete(&self, etags: &[String]) -> S3Result<()> {
        let part = |(etag, number): (&String, u64)| {
            format!("<Part><PartNumber>{number}</PartNumber><ETag>\"{}\"</ETag></Part>", xml::escape(etag))
        };
        let parts: String = etags.iter().zip(1..).map(part).collect();
        let body = format!(
            "<CompleteMultipartUpload xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{parts}\
             </CompleteMultipartUpload>"
        );
        let request = Request::object(Method::POST, self.key)
            .query("uploadId", &self.id)
            .header("content-type", "application/xml")
            .payload(Payload::bytes(body.as_bytes()));
        match self
            .client
            .fetch(&request, |response| response.parse("CompleteMultipartUploadResult", |_| Ok(())))
        {
            // An earlier attempt may have succeeded although its response was lost.
            Err(error) if !error.is_transient() && self.has_created_the_object() => Ok(()),
            result => result,
        }
    }

    /// The size would not be evidence, because an upload may replace a corrupt object of the same size.
    fn has_created_the_object(&self) -> bool {
        matches!(self.client.head(self.key), Ok(Some(head)) if head.header(UPLOAD_TAG) == Some(&self.tag))
    }
}
