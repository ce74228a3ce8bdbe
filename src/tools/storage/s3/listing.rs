//! Paged listings of objects and of unfinished uploads. A listing is either complete or an error.

use std::collections::HashSet;

use super::client::{Client, Request};
use super::error::{S3Error, S3Result};
use super::xml::Element;
use crate::storage::Object;

/// The elements that locate the next page, each with the query parameter that passes it back.
const MARKERS: [(&str, &str); 3] = [
    ("NextContinuationToken", "continuation-token"),
    ("NextKeyMarker", "key-marker"),
    ("NextUploadIdMarker", "upload-id-marker"),
];

/// Returns the items that `read` finds on all pages, whose root element is named `root`.
fn collect<T>(
    client: &Client,
    root: &str,
    query: &[(&'static str, &str)],
    read: impl Fn(Element<'_>) -> S3Result<Vec<T>>,
) -> S3Result<Vec<T>> {
    let (mut items, mut markers, mut visited) = (Vec::new(), Vec::<(_, String)>::new(), HashSet::new());
    while visited.insert(markers.clone()) {
        let parameters = markers.iter().map(|(name, value)| (*name, &**value)).chain(query.iter().copied());
        let request = parameters.fold(Request::bucket(), |request, (name, value)| request.query(name, value));
        let read_page = |page: Element<'_>| {
            let next = MARKERS.iter().filter_map(|(tag, name)| Some((*name, page.optional(tag)?.to_owned())));
            Ok((read(page)?, page.parsed::<bool>("IsTruncated")?.then(|| next.collect())))
        };
        let (page, next) = client.fetch(&request, |response| response.parse(root, read_page))?;
        items.extend(page);
        let Some(next) = next else { return Ok(items) };
        markers = next;
    }
    Err(S3Error::invalid_response("the listing is truncated, but does not advance"))
}

/// Removes the prefix that a listing was limited to.
fn relative<'a>(key: &'a str, prefix: &str) -> S3Result<&'a str> {
    key.strip_prefix(prefix)
        .ok_or_else(|| S3Error::invalid_response(format!("{key:?} is outside the prefix")))
}

/// Returns the objects below `dir`, except for the directory markers that consoles create.
pub(super) fn objects(client: &Client, dir: &str) -> S3Result<Vec<Object>> {
    let prefix = format!("{}{dir}/", client.config.prefix);
    collect(client, "ListBucketResult", &[("list-type", "2"), ("prefix", &prefix)], |page| {
        let mut entries = Vec::new();
        for object in page.children("Contents") {
            let key = format!("{dir}/{}", relative(object.required("Key")?, &prefix)?);
            if !key.ends_with('/') {
                let stamp = object.required("ETag")?.trim_matches('"').to_owned();
                entries.push(Object { key, bytes: object.parsed("Size")?, stamp });
            }
        }
        Ok(entries)
    })
}

pub(super) fn top_level_names(client: &Client) -> S3Result<Vec<String>> {
    let prefix = client.config.prefix.as_str();
    let query = [("list-type", "2"), ("prefix", prefix), ("delimiter", "/")];
    collect(client, "ListBucketResult", &query, |page| {
        let objects = page.children("Contents").map(|object| object.required("Key"));
        let directories = page.children("CommonPrefixes").map(|directory| directory.required("Prefix"));
        // The directory marker of the prefix itself has an empty name.
        let names =
            objects.chain(directories).map(|key| relative(key?, prefix)).filter(|it| !matches!(it, Ok("")));
        names.map(|name| name.map(|it| it.strip_suffix('/').unwrap_or(it).to_owned())).collect()
    })
}

/// Returns the key and id of each unfinished multipart upload.
pub(super) fn uploads(client: &Client) -> S3Result<Vec<(String, String)>> {
    let prefix = client.config.prefix.as_str();
    collect(client, "ListMultipartUploadsResult", &[("uploads", ""), ("prefix", prefix)], |page| {
        let read = |upload: Element<'_>| {
            let key = relative(upload.required("Key")?, prefix)?;
            Ok((key.to_owned(), upload.required("UploadId")?.to_owned()))
        };
        page.children("Upload").map(read).collect()
    })
}
