//! Warnings about bucket settings that work against a repository.

use super::client::{Client, Request};
use super::xml::Element;

/// The storage classes whose objects must be restored before they can be read.
const ARCHIVE_CLASSES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];

const VERSIONED: &str = "the bucket is versioned, so prune frees space only if noncurrent versions expire";

/// Ignores settings that the server does not have. One that the credentials may not read causes a warning.
pub(super) fn warnings(client: &Client) -> Vec<String> {
    let ask = |name, root, permission: &str, read: &dyn Fn(Element<'_>) -> Vec<String>| {
        let request = Request::bucket().query(name, "").best_effort();
        match client.fetch(&request, |response| response.parse(root, |it| Ok(read(it)))) {
            Err(error) if error.has_code("AccessDenied") => {
                vec![format!("the bucket's {name} settings were not checked; grant {permission}")]
            }
            result => result.unwrap_or_default(),
        }
    };
    let lifecycle = ask("lifecycle", "LifecycleConfiguration", "s3:GetLifecycleConfiguration", &|it| {
        it.children("Rule").filter_map(|rule| check_rule(rule, &client.config.prefix)).collect()
    });
    let versioning = ask("versioning", "VersioningConfiguration", "s3:GetBucketVersioning", &|it| {
        Vec::from_iter((it.optional("Status") == Some("Enabled")).then(|| VERSIONED.to_owned()))
    });
    [lifecycle, versioning].concat()
}

/// Returns a warning if a lifecycle rule makes current objects below `prefix` unreadable.
fn check_rule(rule: Element<'_>, prefix: &str) -> Option<String> {
    let filter = rule.children("Filter").next().unwrap_or(rule);
    let filter = filter.children("And").next().unwrap_or(filter);
    let start = filter.optional("Prefix").unwrap_or_default();
    // A repository's objects have no tags.
    let applies = rule.optional("Status") == Some("Enabled") && filter.children("Tag").count() == 0;
    let expires = rule.children("Expiration").any(|it| it.optional("Days").or(it.optional("Date")).is_some());
    let mut classes = rule.children("Transition").filter_map(|it| it.optional("StorageClass"));
    let is_harmful = expires || classes.any(|class| ARCHIVE_CLASSES.contains(&class));
    let (id, verb) = (rule.optional("ID").unwrap_or_default(), if expires { "deletes" } else { "archives" });
    (applies && is_harmful && (prefix.starts_with(start) || start.starts_with(prefix)))
        .then(|| format!("lifecycle rule {id:?} {verb} files that snapshots need; exclude the repository"))
}
