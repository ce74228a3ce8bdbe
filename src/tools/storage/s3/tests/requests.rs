//! Retries, error messages and listings.

use std::io::Write;
use std::net::TcpListener;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::mock::Fault;
use super::{ATTEMPTS_MAX, SECRET, assert_fails, configure, mock_config, start};
use crate::storage::Storage;
use crate::storage::s3::S3Storage;

#[test]
fn transient_errors_are_retried_up_to_the_limit() {
    for fault in [
        Fault::Error(500, "InternalError"),
        Fault::Error(503, "SlowDown"),
        Fault::Error(400, "RequestTimeout"),
        Fault::Body(429, String::new()),
        Fault::Body(502, "<html>Bad Gateway".to_owned()),
        Fault::LoseResponse,
        Fault::Corrupt,
    ] {
        let (server, storage) = start();
        storage.top_level_names().unwrap();
        server.inject("PUT", ATTEMPTS_MAX - 1, fault.clone());
        storage.put("k", b"value").unwrap();
        assert_eq!(server.state().objects["p/k"].bytes, b"value");
        server.inject("PUT", ATTEMPTS_MAX, fault);
        assert_fails(storage.put("k", b"value"), "failed to write s3://bucket/p/k: ");
        assert_eq!(server.count("PUT"), 2 * ATTEMPTS_MAX);
    }
}

#[test]
fn permanent_errors_name_the_cause_without_a_retry() {
    let check = |fault: Fault, expected| {
        let (server, storage) = start();
        server.inject("", 3, fault);
        assert_fails(storage.open("k"), expected);
        assert_fails(storage.stat("k"), expected);
        assert_eq!((server.count("HEAD"), server.count("GET")), (1, 2));
    };
    let document = |status, fields: &str| Fault::Body(status, format!("<Error>{fields}</Error>"));
    check(
        Fault::Error(403, "AccessDenied"),
        "s3://bucket/p/k: AccessDenied (status 403): No; check the permissions",
    );
    check(Fault::Error(404, "NoSuchBucket"), "create the bucket");
    check(Fault::Error(403, "RequestTimeTooSkewed"), "clock");
    check(Fault::Body(404, "page not found".to_owned()), "status 404; check that AWS_ENDPOINT_URL");
    check(Fault::Error(400, "ExpiredToken"), "renew AWS_SESSION_TOKEN");
    check(
        document(400, &format!("<Code>X</Code><Message>t0ken {SECRET}</Message>")),
        ": [redacted] [redacted]",
    );
}

#[test]
fn requests_follow_the_region_of_the_bucket() {
    for status in [301, 307, 400] {
        let (server, storage) = start();
        server.state().region = Some(("eu-west-1", status));
        storage.put("k", b"value").unwrap();
        storage.stat("k").unwrap().unwrap();
        assert_eq!(server.count(""), 3);
    }
    let (server, storage) = start();
    for region in ["a", "b"] {
        let error = format!("<Error><Code>PermanentRedirect</Code><Region>{region}</Region></Error>");
        server.inject("", 1, Fault::Body(301, error));
    }
    assert_fails(storage.delete("k"), "use the endpoint of the bucket's region");
}

#[test]
fn missing_bucket_is_an_error_for_every_operation() {
    let (server, _) = start();
    let storage = S3Storage::with_config(mock_config(&server, "other/p"));
    assert_fails(storage.top_level_names(), "NoSuchBucket");
    assert_fails(storage.stat("k"), "NoSuchBucket");
    assert_fails(storage.delete("k"), "NoSuchBucket");
    assert_fails(storage.lock(crate::storage::Access::Read), "NoSuchBucket");
}

#[test]
fn server_that_never_responded_gets_few_attempts() {
    let (server, storage) = start();
    server.inject("", ATTEMPTS_MAX, Fault::LoseResponse);
    assert_fails(storage.top_level_names(), &format!("connection to http://{} failed", server.address));
    assert!(server.count("") <= 3);
}

#[test]
fn certificate_is_trusted_only_with_the_ca_bundle() {
    let pem = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/integration/support/localhost.pem");
    let tls = rustls::ServerConfig::builder_with_provider(Arc::new(tidemark_trust::crypto_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_file(pem).unwrap()],
            PrivateKeyDer::from_pem_file(pem).unwrap(),
        );
    let tls = Arc::new(tls.unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let mut stream =
                rustls::StreamOwned::new(rustls::ServerConnection::new(tls.clone()).unwrap(), socket);
            let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").and_then(|()| stream.flush());
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    let delete = |bundle| {
        S3Storage::with_config(configure("b", &[("AWS_ENDPOINT_URL", &url), ("AWS_CA_BUNDLE", bundle)])?)
            .delete("k")
    };
    assert_fails(delete(""), "certificate is not trusted");
    delete(pem).unwrap();
}

#[test]
fn listing_repeats_a_broken_page_and_skips_directory_markers() {
    let (server, storage) = start();
    for key in ["p/d/", "p/d/1", "p/d/2", "p/d/3/", "p/d/3/4", "p/d/5", "p/d/6", "p/dd/7"] {
        server.state().insert(key, b"");
    }
    server.inject("continuation-token", 1, Fault::Cut(70));
    server.inject("continuation-token", 1, Fault::Body(200, "<ListBucketResult><IsTr".to_owned()));
    let keys: Vec<_> = storage.list("d").unwrap().into_iter().map(|object| object.key).collect();
    assert_eq!(keys, ["d/1", "d/2", "d/3/4", "d/5", "d/6"]);
}

#[test]
fn invalid_listing_is_an_error() {
    let check = |contents: &str, expected| {
        let (server, storage) = start();
        server.inject("", 2, Fault::Body(200, format!("<ListBucketResult>{contents}</ListBucketResult>")));
        assert_fails(storage.list("d"), expected);
    };
    check("", "<IsTruncated> is missing");
    check("<IsTruncated>true</IsTruncated>", "does not advance");
    check(
        "<IsTruncated>true</IsTruncated><NextContinuationToken>x</NextContinuationToken>",
        "does not advance",
    );
    check("<Contents><Key>q/d/1</Key></Contents>", "outside the prefix");
    check(&" ".repeat(9 << 20), "more than 8388608 bytes");
}
