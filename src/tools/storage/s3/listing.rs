//! Paged listings of objects and of unfinished uploads. A listing is either complete or an error.

use std::collections::HashSet;

use super::client::{Client, Request};
use super::error::{S3Error, S3Result};
use super::xml::Element;
use crate::storage::Object;

/// How an operation splits its result into pages.
struct Paging {
    root: &'static str,
    /// The elements that locate the next page, each with the query parameter that passes it back.
    markers: &'static [(&'static str, &'static str)],
}

const OBJECTS: Paging =
    Paging { root: "ListBucketResult", markers: &[("NextContinuationToken", "continuation-token")] };

const UPLOADS: Paging = Paging {
    root: "ListMultipartUploadsResult",
    markers: &[("NextKeyMarker", "key-marker"), ("NextUploadIdMarker", "upload-id-marker")],
};

impl Paging {
    /// Returns the items that `read` finds on all pages.
    fn collect<T>(
        &self,
        client: &Client,
        query: &[(&'static str, &str)],
        read: impl Fn(Element<'_>) -> S3Result<Vec<T>>,
    ) -> S3Result<Vec<T>> {
        let mut items = Vec::new();
        let mut markers: Vec<(&'static str, String)> = Vec::new();
        let mut visited = HashSet::new();
        while visited.insert(markers.clone()) {
            let parameters =
                markers.iter().map(|(name, value)| (*name, value.as_str())).chain(query.iter().copied());
            let request =
                parameters.fold(Request::bucket(), |request, (name, value)| request.query(name, value));
            let (page, next) = client.fetch(&request, |response| {
                response.parse(self.root, |page| Ok((read(page)?, self.next_markers(page)?)))
            })?;
            items.extend(page);
            let Some(next) = next else { return Ok(items) };
            markers = next;
        }
        Err(S3Error::invalid_response("the listing is truncated, but does not advance"))
    }

    fn next_markers(&self, page: Element<'_>) -> S3Result<Option<Vec<(&'static str, String)>>> {
        let markers = self.markers.iter();
        let markers = markers.filter_map(|(element, name)| Some((*name, page.optional(element)?.to_owned())));
        Ok(page.parsed::<bool>("IsTruncated")?.then(|| markers.collect()))
    }
}

/// Removes the prefix that a listing was limited to.
fn relative<'a>(key: &'a str, prefix: &str) -> S3Result<&'a str> {
    key.strip_prefix(prefix)
        .ok_or_else(|| S3Error::invalid_response(format!("{key:?} is outside the prefix")))
}

/// Returns the objects below `dir`, except for the directory markers that consoles create.
pub(super) fn objects(client: &Client, dir: &str) -> S3Result<Vec<Object>> {
    let prefix = format!("{}{dir}/", client.config.prefix);
    OBJECTS.collect(client, &[("list-type", "2"), ("prefix", &prefix)], |page| {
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
    OBJECTS.collect(client, &[("list-type", "2"), ("prefix", prefix), ("delimiter", "/")], |page| {
        let objects = page.children("Contents").map(|object| object.required("Key"));
        let directories = page.children("CommonPrefixes").map(|directory| directory.required("Prefix"));
        let mut names = Vec::new();
        for key in objects.chain(directories) {
            match relative(key?, prefix)? {
                // The directory marker of the prefix itself.
                "" => {}
                name => names.push(name.strip_suffix('/').unwrap_or(name).to_owned()),
            }
        }
        Ok(names)
    })
}

/// Returns the key and id of each unfinished multipart upload.
pub(super) fn uploads(client: &Client) -> S3Result<Vec<(String, String)>> {
    let prefix = client.config.prefix.as_str();
    UPLOADS.collect(client, &[("uploads", ""), ("prefix", prefix)], |page| {
        let read = |upload: Element<'_>| {
            Ok((
                relative(upload.required("Key")?, prefix)?.to_owned(),
                upload.required("UploadId")?.to_owned(),
            ))
        };
        page.children("Upload").map(read).collect()
    })
}
