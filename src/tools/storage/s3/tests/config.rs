//! URLs, variables, proxies and signatures.

use super::{assert_fails, configure, url};
use crate::storage::s3::signature::{sha256, sign};

#[test]
fn url_follows_from_the_path_and_variables() {
    let check = |path, variables: &[(&str, &str)], expected: &str| {
        let config = configure(path, variables).unwrap();
        assert_eq!(url(&config), expected);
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
fn host_follows_from_the_partition_and_the_fips_and_dual_stack_settings() {
    let check = |variables: &[(&str, &str)], expected: &str| {
        assert_eq!(url(&configure("b", variables).unwrap()), format!("https://{expected}/k"));
    };
    let (fips, dual_stack) = (("AWS_USE_FIPS_ENDPOINT", "true"), ("AWS_USE_DUALSTACK_ENDPOINT", "True"));
    check(&[("AWS_REGION", "eusc-de-east-1")], "b.s3.eusc-de-east-1.amazonaws.eu");
    check(&[("AWS_REGION", "us-isob-east-1")], "b.s3.us-isob-east-1.sc2s.sgov.gov");
    check(&[("AWS_REGION", "us-gov-west-1"), fips], "b.s3-fips.us-gov-west-1.amazonaws.com");
    check(&[("AWS_REGION", "cn-north-1"), dual_stack], "b.s3.dualstack.cn-north-1.amazonaws.com.cn");
    check(&[fips, dual_stack], "b.s3-fips.dualstack.us-east-1.amazonaws.com");
    check(&[("AWS_USE_FIPS_ENDPOINT", "false")], "b.s3.us-east-1.amazonaws.com");
    check(&[fips, dual_stack, ("AWS_ENDPOINT_URL", "https://s3.test")], "s3.test/b");
}

#[test]
fn invalid_settings_are_rejected_without_quoting_secrets() {
    let check = |path, variables: &[(&str, &str)], expected| {
        let result = configure(path, variables);
        assert!(!result.as_ref().is_err_and(|error| error.message().contains("hunter2")));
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
    check("b", &[("HTTPS_PROXY", "socks5://id:hunter2@host")], "HTTPS_PROXY must have the form");
    check("b", &[("TIDEMARK_S3_SSE", "yes")], "TIDEMARK_S3_SSE must be");
    check("b", &[("TIDEMARK_S3_SSE", "AES256"), ("TIDEMARK_S3_SSE_KMS_KEY_ID", "k")], "must be aws:kms");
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
fn proxy_follows_from_the_scheme_and_no_proxy() {
    let check = |endpoint, no_proxy, expected: Option<&str>| {
        let variables = [
            ("AWS_ENDPOINT_URL", endpoint),
            ("NO_PROXY", no_proxy),
            ("HTTPS_PROXY", "secure:3128"),
            ("http_proxy", "http://plain"),
            ("HTTP_PROXY", "http://overridden"),
        ];
        let proxy = configure("b", &variables).unwrap().endpoint.proxy;
        assert_eq!(proxy.as_ref().map(ureq::Proxy::host), expected, "{endpoint} with {no_proxy}");
    };
    check("", "", Some("secure"));
    check("", "localhost, .amazonaws.com", None);
    check("http://s3.test:9000", "3.test,s3.test:9001,", Some("plain"));
    for endpoint in ["http://localhost:9000", "https://127.0.0.1", "http://[::1]:9000"] {
        check(endpoint, "", None);
    }
    for no_proxy in ["*", "test", ".TEST", "s3.test", "s3.test:9000"] {
        check("http://s3.test:9000", no_proxy, None);
    }
}

#[test]
fn proxy_is_a_tunnel_with_the_given_address_and_credentials() {
    let check = |url, expected| {
        let proxy = configure("b", &[("HTTPS_PROXY", url)]).unwrap().endpoint.proxy.unwrap();
        assert!(proxy.force_tunnel(), "{url}");
        assert_eq!((proxy.host(), proxy.port(), proxy.username(), proxy.password()), expected);
    };
    check("Proxy.test:3128", ("Proxy.test", 3128, None, None));
    check("https://id@proxy.test/", ("proxy.test", 443, Some("id"), None));
    check("http://a%40b:c%25:d@[::1]:8080", ("[::1]", 8080, Some("a@b"), Some("c%:d")));
}

/// The examples are from "Signature Calculations for the Authorization Header" in the S3 API reference.
#[test]
fn signatures_match_the_examples_of_the_s3_manual() {
    let mut config = configure("examplebucket", &[]).unwrap();
    config.endpoint.server = Some("s3.amazonaws.com".to_owned());
    let check = |method, key, query: &[(&str, String)], headers, body: &str, expected| {
        let now = "2013-05-24T00:00:00Z".parse().unwrap();
        let head = sign(&config, method, key, query, headers, &sha256(body.as_bytes()), now);
        let authorization = head.headers_ref().unwrap()["authorization"].to_str().unwrap();
        assert_eq!(authorization.rsplit_once("Signature=").unwrap().1, expected);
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
