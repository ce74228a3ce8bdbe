//! Stale, lost and foreign locks. The contract test covers which locks exclude each other.

use std::time::{Duration, Instant};

use chrono::TimeDelta;
use serde_json::{Value, json};

use super::mock::{Fault, MockServer};
use super::{assert_fails, mock_config, start};
use crate::storage::s3::S3Storage;
use crate::storage::s3::config::Config;
use crate::storage::{Access, Storage};

const OTHER_LOCK: &str = "p/locks/add-0123456789abcdef0123456789abcdef.lock";

fn start_with_fast_refresh() -> (MockServer, S3Storage) {
    let server = MockServer::start();
    let config = Config { lock_refresh: Duration::from_millis(2), ..mock_config(&server, "bucket/p") };
    (server, S3Storage::with_config(config))
}

fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn lock_is_lost_before_it_can_be_taken_over() {
    let (server, storage) = start();
    let first = storage.lock(Access::Add).unwrap();
    server.state().now += TimeDelta::minutes(4);
    first.check().unwrap();
    server.state().now += TimeDelta::minutes(5);
    assert_fails(first.check(), "not refreshed for 9 minutes");
    assert_fails(
        storage.lock(Access::Add),
        &format!("in use by another process (pid {} on", std::process::id()),
    );
    server.state().now += TimeDelta::minutes(1);
    let second = storage.lock(Access::Add).unwrap();
    assert_fails(first.check(), "another process has removed it");
    drop(first);
    second.check().unwrap();
    drop(second);
    assert!(server.state().objects.is_empty());
}

#[test]
fn refreshes_keep_a_lock_alive() {
    let (server, storage) = start_with_fast_refresh();
    let lock = storage.lock(Access::Add).unwrap();
    server.inject("PUT", 1, Fault::Error(403, "AccessDenied"));
    for _ in 0..4 {
        server.state().now += TimeDelta::minutes(4);
        let writes = server.count("PUT");
        wait_until(|| server.count("PUT") >= writes + 3);
    }
    lock.check().unwrap();
    assert_fails(storage.lock(Access::Add), "in use");
}

#[test]
fn late_refresh_does_not_revive_a_lock() {
    let (server, storage) = start_with_fast_refresh();
    let lock = storage.lock(Access::Delete).unwrap();
    server.inject("PUT", 1, Fault::Delay(TimeDelta::minutes(11)));
    wait_until(|| server.state().now.timestamp() > 0);
    assert_fails(lock.check(), "may have been taken over");
}

#[test]
fn lock_of_a_dead_process_is_stale_only_on_its_machine() {
    let (server, storage) = start();
    let lock = storage.lock(Access::Add).unwrap();
    let ours: Value = serde_json::from_slice(&server.state().objects.values().next().unwrap().bytes).unwrap();
    drop(lock);
    let mut child = std::process::Command::new("true").spawn().unwrap();
    let pid = child.id();
    let can_lock = |field: &str, value: Value| {
        let mut holder = ours.clone();
        holder["pid"] = json!(pid);
        holder[field] = value;
        server.state().insert(OTHER_LOCK, holder.to_string().as_bytes());
        storage.lock(Access::Add).is_ok()
    };
    // The child is a zombie until it is reaped.
    wait_until(|| can_lock("pid", json!(pid)));
    child.wait().unwrap();
    assert!(!can_lock("pid_scope", json!("another boot")));
    assert!(!can_lock("pid_scope", Value::Null));
    assert!(!can_lock("host", json!("another host")));
    assert!(!can_lock("pid", json!(-1)));
    assert!(can_lock("pid", json!(pid)));
    assert!(server.state().objects.is_empty());
}

#[test]
fn unrecognized_objects_are_never_deleted() {
    let (server, storage) = start();
    for key in ["p/locks/write", "p/locks/add-notes.lock", OTHER_LOCK] {
        server.state().insert(key, b"not a lock");
    }
    assert_fails(storage.lock(Access::Delete), "in use by another process;");
    server.state().now += TimeDelta::days(1);
    drop(storage.lock(Access::Delete).unwrap());
    assert_eq!(server.state().objects.len(), 3);
}

#[test]
fn read_only_credentials_can_read_unless_a_deletion_runs() {
    let (server, storage) = start();
    let deletion = storage.lock(Access::Delete).unwrap();
    server.inject("PUT", 3, Fault::Error(403, "AccessDenied"));
    assert_fails(storage.lock(Access::Read), "in use");
    drop(deletion);
    storage.lock(Access::Read).unwrap().check().unwrap();
    assert_fails(storage.lock(Access::Add), "failed to lock s3://bucket/p: AccessDenied");
}
