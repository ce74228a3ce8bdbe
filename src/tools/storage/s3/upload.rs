//! Uploads an object, in parts if it is large. The object appears only when all of it has arrived.
//!
//! An upload succeeds only if it is verified: either the server returns the ETag that follows from the MD5 of
//! the contents, or the object is read back. Another ETag is no error: under SSE-KMS it is not an MD5.

use std::fs::File;
use std::io::Read;

use md5::{Digest, Md5};
use ureq::http::Method;

use super::client::{Client, Payload, Request, Response, checksums};
use super::config::ENCRYPTION_HEADER;
use super::download::Download;
use super::error::{S3Error, S3Result, file_error};
use super::signature::hex;
use super::xml;

/// S3's limit for one upload.
const PARTS_MAX: u64 = 10_000;

/// Writes an object without verifying its contents. Fails if the server ignores a request for encryption.
pub(super) fn put_unverified(client: &Client, key: &str, payload: &Payload<'_>) -> S3Result<Response> {
    let mut request = Request::object(Method::PUT, key).payload(payload);
    request.headers.extend_from_slice(&client.config.encryption);
    let response = client.send(&request)?;
    if !client.config.encryption.is_empty() && response.header(ENCRYPTION_HEADER).is_none() {
        return Err(S3Error::Permanent("the server did not encrypt as TIDEMARK_S3_SSE asks".to_owned()));
    }
    Ok(response)
}

pub(super) fn put(client: &Client, key: &str, payload: &Payload<'_>) -> S3Result<()> {
    match put_unverified(client, key, payload)?.etag() {
        Ok(etag) if etag == hex(&payload.md5) => Ok(()),
        _ => read_back(client, key, std::slice::from_ref(payload)),
    }
}

pub(super) fn put_file(client: &Client, key: &str, file: &File) -> S3Result<()> {
    let length = file.metadata().map_err(file_error)?.len();
    let part_bytes = part_bytes(client.config.part_bytes, length);
    let part = |offset| Payload::file(file, offset, part_bytes.min(length - offset)).map_err(file_error);
    if length <= part_bytes {
        return put(client, key, &part(0)?);
    }
    let parts = (0..length).step_by(part_bytes as usize).map(part).collect::<S3Result<Vec<_>>>()?;
    let id = create_multipart(client, key)?;
    let abort = |_: &S3Error| {
        // If this fails too, `Storage::abort_uploads` removes the parts later.
        let _ = client.delete(&abort_request(key, &id).best_effort());
    };
    let list = send_parts(client, key, &id, &parts).inspect_err(abort)?;
    let digests: Vec<u8> = parts.iter().flat_map(|part| part.md5).collect();
    let expected = format!("{}-{}", hex(&Md5::digest(digests)), parts.len());
    match complete(client, key, &id, &list).inspect_err(abort) {
        Ok(Some(etag)) if etag.trim_matches('"') == expected => Ok(()),
        Ok(_) => read_back(client, key, &parts),
        // An earlier attempt may have succeeded although its response was lost.
        Err(error) if !error.is_transient() => read_back(client, key, &parts).map_err(|_| error),
        Err(error) => Err(error),
    }
}

/// Fails unless the object consists of `parts`.
fn read_back(client: &Client, key: &str, parts: &[Payload<'_>]) -> S3Result<()> {
    let differs = || S3Error::Permanent("the server stored other bytes than it was sent".to_owned());
    let length = parts.iter().map(|part| part.length).sum::<u64>();
    let mut object = Download::start(client, key)?.filter(|it| it.length == length).ok_or_else(differs)?;
    parts.iter().try_for_each(|part| match checksums(object.by_ref().take(part.length)) {
        Ok((sha256, _)) => (sha256 == part.sha256).then_some(()).ok_or_else(differs),
        Err(error) => Err(S3Error::Permanent(error.to_string())),
    })
}

pub(super) fn abort_request<'a>(key: &'a str, upload_id: &str) -> Request<'a> {
    Request::object(Method::DELETE, key).query("uploadId", upload_id)
}

/// Returns the preferred part size, or a larger one if the file would have too many parts.
pub(super) fn part_bytes(preferred: u64, length: u64) -> u64 {
    preferred.max(length.div_ceil(PARTS_MAX))
}

/// Returns the id of the new upload.
pub(super) fn create_multipart(client: &Client, key: &str) -> S3Result<String> {
    let empty = Payload::bytes(&[]);
    let mut request = Request::object(Method::POST, key).query("uploads", "").payload(&empty);
    request.headers.extend_from_slice(&client.config.encryption);
    client.fetch(&request, |response| {
        response.parse("InitiateMultipartUploadResult", |result| Ok(result.required("UploadId")?.to_owned()))
    })
}

/// Returns the list of the parts in XML.
fn send_parts(client: &Client, key: &str, id: &str, parts: &[Payload<'_>]) -> S3Result<String> {
    let send = |(part, number): (&Payload<'_>, u64)| {
        let request = Request::object(Method::PUT, key).query("partNumber", number).query("uploadId", id);
        let etag = xml::escape(&client.send(&request.payload(part))?.etag()?);
        Ok(format!("<Part><PartNumber>{number}</PartNumber><ETag>\"{etag}\"</ETag></Part>"))
    };
    parts.iter().zip(1..).map(send).collect()
}

/// Returns the object's ETag, unless the server omits it.
fn complete(client: &Client, key: &str, id: &str, parts: &str) -> S3Result<Option<String>> {
    let root = "CompleteMultipartUpload";
    let body = format!("<{root} xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{parts}</{root}>");
    let body = Payload::bytes(body.as_bytes());
    let request = Request::object(Method::POST, key).query("uploadId", id);
    client.fetch(&request.header("content-type", "application/xml").payload(&body), |response| {
        response.parse("CompleteMultipartUploadResult", |it| Ok(it.optional("ETag").map(str::to_owned)))
    })
}
