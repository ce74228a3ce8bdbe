//! URLs, variables, credentials and signatures.

use super::{assert_fails, configure};
use crate::storage::s3::signature::{SignedRequest, sha256, sign};

#[test]
fn url_follows_from_the_path_and_variables() {
    let check = |path, variables: &[(&str, &str)], expected: &str| {
        let config = configure(path, variables).unwrap();
        assert_eq!(sign(&config, "GET", Some("k"), &[], Vec::new(), "", Default::default()).url, expected);
    };
    check("b", &[], "https://b.s3.us-east-1.amazonaws.com/k");
    check(
        "b/",
        &[("AWS_REGION", ""), ("AWS_DEFAULT_REGION", "eu-west-1")],
        "https://b.s3.eu-west-1.amazonaws.com/k",
    );
    check("b/x//", &[("AWS_REGION", "cn-north-1")], "https://b.s3.cn-north-1.amazonaws.com.cn/x/k");
    check("a.b/x y+é%2F", &[], "https://s3.us-east-1.amazonaws.com/a.b/x%20y%2B%C3%A9%252F/k");
    check("b", &[("AWS_ENDPOINT_URL", "http://[::1]:9000/")], "http://[::1]:9000/b/k");
    check(
        "b",
        &[("AWS_ENDPOINT_URL", "http://x"), ("AWS_ENDPOINT_URL_S3", "https://y:443/s3")],
        "https://y/s3/b/k",
    );
}

#[test]
fn invalid_settings_are_rejected_without_quoting_secrets() {
    let check = |path, variables: &[(&str, &str)], expected| {
        let result = configure(path, variables);
        assert!(!result.as_ref().is_err_and(|error| error.contains("hunter2")));
        assert_fails(result, expected);
    };
    check("", &[], "invalid bucket name");
    check("id:hunter2@b/p", &[], "invalid bucket name");
    check("b//p", &[], "invalid prefix");
    check("b/p/../q", &[], "invalid prefix");
    check("b", &[("AWS_REGION", "a/b")], "AWS_REGION is not a region");
    for url in ["host:9000", "ftp://host", "http://host:x", "http://id:hunter2@host:1"] {
        check("b", &[("AWS_ENDPOINT_URL", url)], "AWS_ENDPOINT_URL must have the form");
    }
    check("b", &[("AWS_MAX_ATTEMPTS", "0")], "AWS_MAX_ATTEMPTS");
    check("b", &[("AWS_CA_BUNDLE", "/dev/null")], "AWS_CA_BUNDLE: /dev/null contains no certificate");
    check("b", &[("AWS_SECRET_ACCESS_KEY", "")], "but AWS_SECRET_ACCESS_KEY is not");
    check(
        "b",
        &[("AWS_SECRET_ACCESS_KEY", ""), ("AWS_ACCESS_KEY_ID", "")],
        "no credentials: set AWS_ACCESS_KEY_ID",
    );
}

#[test]
fn credentials_come_from_the_selected_profile() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "[default]\naws_access_key_id=a\naws_secret_access_key=b\n\n[sso]\nregion=x\n\
                [nightly] # backups\n# aws_access_key_id = old\n\
                aws_access_key_id = c\naws_secret_access_key = d\naws_session_token = e==\n";
    std::fs::write(&file, text).unwrap();
    let load = |profile| {
        let path = ("AWS_SHARED_CREDENTIALS_FILE", file.path().to_str().unwrap());
        let variables =
            [("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", ""), ("AWS_PROFILE", profile), path];
        let found = configure("b", &variables)?.credentials;
        Ok(format!("{} {} {:?}", found.key_id, found.secret, found.token))
    };
    assert_eq!(load("").unwrap(), "a b None");
    assert_eq!(load("nightly").unwrap(), "c d Some(\"e==\")");
    assert_fails(load("sso"), "add them to profile [sso]");
}

/// The examples are from "Signature Calculations for the Authorization Header" in the S3 API reference.
#[test]
fn signatures_match_the_examples_of_the_s3_manual() {
    let mut config = configure("examplebucket", &[]).unwrap();
    config.endpoint.host = "examplebucket.s3.amazonaws.com".to_owned();
    let check = |method, key, query: &[(&str, String)], headers, body: &str, expected| {
        let now = "2013-05-24T00:00:00Z".parse().unwrap();
        let SignedRequest { headers, .. } =
            sign(&config, method, key, query, headers, &sha256(body.as_bytes()), now);
        assert_eq!(headers.last().unwrap().1.rsplit_once("Signature=").unwrap().1, expected);
    };
    let expected = "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41";
    check("GET", Some("test.txt"), &[], vec![("range", "bytes=0-9".into())], "", expected);
    let headers = vec![
        ("date", "Fri, 24 May 2013 00:00:00 GMT".into()),
        ("x-amz-storage-class", "REDUCED_REDUNDANCY".into()),
    ];
    let expected = "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd";
    check("PUT", Some("test$file.text"), &[], headers, "Welcome to Amazon S3.", expected);
    let expected = "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543";
    check("GET", None, &[("lifecycle", String::new())], Vec::new(), "", expected);
    let expected = "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7";
    check("GET", None, &[("prefix", "J".into()), ("max-keys", "2".into())], Vec::new(), "", expected);
}
