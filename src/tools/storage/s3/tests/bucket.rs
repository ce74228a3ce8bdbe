//! Warnings about versioning and lifecycle rules.

use super::mock::Fault;
use super::start;
use crate::storage::s3::bucket::warnings;

#[test]
fn only_rules_that_harm_the_repository_cause_a_warning() {
    let (server, storage) = start();
    let check = |status: &str, filter: &str, action: &str, expected: Option<&str>| {
        let rule = format!("<Rule><ID>r</ID><Status>{status}</Status>{filter}{action}</Rule>");
        let body = format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>");
        server.inject("lifecycle", 1, Fault::Body(200, body));
        let verb = warnings(&storage.client).pop().map(|text| text.split(' ').nth(3).unwrap().to_owned());
        assert_eq!(verb.as_deref(), expected, "{rule}");
    };
    let expire = "<Expiration><Days>30</Days></Expiration>";
    let move_to = |class| format!("<Transition><StorageClass>{class}</StorageClass></Transition>");
    check("Enabled", "<Filter/>", expire, Some("deletes"));
    check("Enabled", "<Filter><Prefix>p/files/</Prefix></Filter>", expire, Some("deletes"));
    check("Enabled", "<Prefix>p</Prefix>", &move_to("DEEP_ARCHIVE"), Some("archives"));
    check("Enabled", "", &move_to("GLACIER_IR"), None);
    check("Disabled", "", expire, None);
    check("Enabled", "<Prefix>logs/</Prefix>", expire, None);
    check("Enabled", "<Filter><And><Prefix>pp/</Prefix></And></Filter>", expire, None);
    check("Enabled", "<Filter><Tag><Key>a</Key></Tag></Filter>", expire, None);
    check("Enabled", "", "<Expiration><ExpiredObjectDeleteMarker/></Expiration>", None);
    check("Enabled", "", "<NoncurrentVersionExpiration/>", None);
}

#[test]
fn versioning_causes_a_warning_even_if_the_rules_are_unreadable() {
    let (server, storage) = start();
    let body = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    server.inject("versioning", 1, Fault::Body(200, body.to_owned()));
    server.inject("lifecycle", 1, Fault::Error(403, "AccessDenied"));
    assert!(matches!(&warnings(&storage.client)[..], [_, text] if text.contains("is versioned")));
}

#[test]
fn denied_check_names_its_permission() {
    let (server, storage) = start();
    let check = |setting, status, code, expected: Option<&str>| {
        server.inject(setting, 1, Fault::Error(status, code));
        let warnings = warnings(&storage.client);
        let last_words = Vec::from_iter(warnings.iter().filter_map(|text| text.rsplit(' ').next()));
        assert_eq!(last_words, expected.as_slice(), "{setting}: {code}");
    };
    check("lifecycle", 403, "AccessDenied", Some("s3:GetLifecycleConfiguration"));
    check("versioning", 403, "AccessDenied", Some("s3:GetBucketVersioning"));
    check("lifecycle", 404, "NoSuchLifecycleConfiguration", None);
    check("versioning", 501, "NotImplemented", None);
}
