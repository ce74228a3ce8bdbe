//! Downloads and multipart uploads that fail midway.

use std::io::Read;
use std::time::Duration;

use super::mock::{Fault, MockServer};
use super::{ATTEMPTS_MAX, assert_fails, mock_config, mock_config_with, start};
use crate::Result;
use crate::storage::s3::S3Storage;
use crate::storage::s3::config::Config;
use crate::storage::s3::listing;
use crate::storage::s3::upload::{create_multipart, part_bytes};
use crate::storage::tests::pattern;
use crate::storage::{Access, Storage};

/// Two parts.
const FILE_BYTES: usize = (1 << 20) + 1;

/// Matches only CompleteMultipartUpload.
const COMPLETE: &str = "POST /bucket/p/k?uploadId";

fn read_all(mut reader: impl Read) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).map(|_| bytes).map_err(crate::Error::other)
}

fn upload(storage: &S3Storage, key: &str) -> Result<()> {
    let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    std::fs::write(&path, pattern(FILE_BYTES)).unwrap();
    storage.put_file(key, &path)
}

#[test]
fn download_resumes_for_as_long_as_it_makes_progress() {
    let server = MockServer::start();
    let config = Config { stall_timeout: Duration::from_millis(500), ..mock_config(&server, "bucket") };
    server.state().insert("k", &pattern(5000));
    server.inject("GET", 1, Fault::Cut(0));
    server.inject("GET", 2 * ATTEMPTS_MAX, Fault::Cut(100));
    server.inject("GET", 1, Fault::Error(503, "SlowDown"));
    server.inject("GET", 1, Fault::Stall(100));
    assert_eq!(read_all(S3Storage::with_config(config).open("k").unwrap().unwrap()).unwrap(), pattern(5000));
}

#[test]
fn download_fails_if_it_cannot_resume_the_same_object() {
    let check = |interfere: &dyn Fn(&MockServer), expected| {
        let (server, storage) = start();
        server.state().insert("p/k", &pattern(5000));
        server.inject("GET", 1, Fault::Cut(100));
        let reader = storage.open("k").unwrap().unwrap();
        interfere(&server);
        assert_fails(read_all(reader), expected);
    };
    let replace = |server: &MockServer| server.state().insert("p/k", &[0; 5000]);
    check(&replace, "s3://bucket/p/k: the object was replaced");
    check(
        &|server| {
            replace(server);
            server.inject("GET", 1, Fault::Ignore("if-match"));
        },
        "the object was replaced",
    );
    check(&|server| server.inject("GET", 1, Fault::Ignore("range")), "did not resume");
    check(&|server| server.state().objects.clear(), "NoSuchKey");
    check(&|server| server.inject("GET", ATTEMPTS_MAX, Fault::Cut(0)), "connection to");
}

#[test]
fn multipart_upload_survives_transient_faults() {
    for (text, fault) in [
        ("partNumber=1", Fault::Error(503, "SlowDown")),
        ("partNumber=1", Fault::Corrupt),
        ("partNumber=2", Fault::LoseResponse),
        (COMPLETE, Fault::Error(200, "InternalError")),
        (COMPLETE, Fault::Body(200, "  ".to_owned())),
        (COMPLETE, Fault::LoseResponse),
    ] {
        let (server, storage) = start();
        server.inject(text, 1, fault);
        upload(&storage, "k").unwrap();
        assert_eq!(server.count(text), 2);
        assert!(server.state().objects["p/k"].bytes == pattern(FILE_BYTES));
    }
}

#[test]
fn failed_upload_is_aborted_and_keeps_the_old_object() {
    for (text, status, code) in [
        ("partNumber=1", 403, "AccessDenied"),
        (COMPLETE, 200, "InvalidPart"),
        (COMPLETE, 404, "NoSuchUpload"),
    ] {
        let (server, storage) = start();
        server.state().insert("p/k", &vec![0; FILE_BYTES]);
        server.inject(text, 1, Fault::Error(status, code));
        assert_fails(upload(&storage, "k"), code);
        assert!(server.state().uploads.is_empty());
        assert!(server.state().objects["p/k"].bytes == vec![0; FILE_BYTES]);
    }
}

#[test]
fn upload_fails_if_the_server_stores_other_bytes() {
    for encryption in ["", "aws:kms"] {
        let server = MockServer::start();
        let config = mock_config_with(&server, "bucket", &[("TIDEMARK_S3_SSE", encryption)]);
        let storage = S3Storage::with_config(config);
        server.inject("PUT", 1, Fault::Rot);
        assert_fails(storage.put("k", b"value"), "stored other bytes");
        server.inject("partNumber=2", 1, Fault::Rot);
        assert_fails(upload(&storage, "k"), "stored other bytes");
    }
}

#[test]
fn objects_are_encrypted_and_read_back_only_if_the_etag_is_no_md5() {
    let check = |variable, expected: &str, reads| {
        let server = MockServer::start();
        let storage = S3Storage::with_config(mock_config_with(&server, "bucket", &[variable]));
        let _lock = storage.lock(Access::Read).unwrap();
        storage.put("small", b"value").unwrap();
        upload(&storage, "large").unwrap();
        assert_eq!(server.count("GET /bucket/"), reads);
        assert!(server.state().objects.values().all(|object| object.encryption == expected));
    };
    check(("TIDEMARK_S3_SSE", ""), "", 0);
    check(("TIDEMARK_S3_SSE", "AES256"), "AES256", 0);
    check(("TIDEMARK_S3_SSE_KMS_KEY_ID", "alias/backup"), "aws:kms alias/backup", 2);
}

#[test]
fn server_that_ignores_encryption_is_refused_at_the_lock() {
    let server = MockServer::start();
    let config = mock_config_with(&server, "bucket", &[("TIDEMARK_S3_SSE", "AES256")]);
    server.inject("PUT", 1, Fault::Ignore("x-amz-server-side-encryption"));
    assert_fails(S3Storage::with_config(config).lock(Access::Add), "did not encrypt");
    assert!(server.state().objects.is_empty());
}

#[test]
fn only_our_unfinished_uploads_are_aborted() {
    let (server, storage) = start();
    for (id, key) in
        ["p/files/1", "p/files/2", "p/other", "pp/files/3", "p/files/4", "p/files/4"].iter().enumerate()
    {
        server
            .state()
            .uploads
            .insert(format!("id{id}"), (key.to_string(), Default::default(), Default::default()));
    }
    storage.abort_uploads(&|key| key.starts_with("files/")).unwrap();
    assert_eq!(server.state().uploads.keys().collect::<Vec<_>>(), ["id2", "id3"]);
}

#[test]
fn parts_grow_so_that_there_are_at_most_10000() {
    let preferred = 16 << 20;
    assert_eq!(part_bytes(preferred, 10_000 * preferred), preferred);
    for length in [10_000 * preferred + 1, 5 << 40] {
        assert_eq!(length.div_ceil(part_bytes(preferred, length)), 10_000);
    }
}

#[test]
#[ignore = "needs an S3 server; run scripts/test-long s3"]
fn real_s3_server_lists_and_aborts_unfinished_uploads() {
    let url =
        std::env::var("TIDEMARK_TEST_S3_URL").expect("TIDEMARK_TEST_S3_URL must name an empty s3:// prefix");
    let storage = S3Storage::new(&format!("{}/unfinished +", url.trim_start_matches("s3://"))).unwrap();
    for key in ["files/a b", "other"] {
        create_multipart(&storage.client, key).unwrap();
    }
    storage.abort_uploads(&|key| key == "files/a b").unwrap();
    let keys: Vec<_> = listing::uploads(&storage.client).unwrap().into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["other"]);
}
