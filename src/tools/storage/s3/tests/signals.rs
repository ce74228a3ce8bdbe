//! Signals during a write. The writer is a copy of the test process.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use libc::{SIGHUP, SIGINT, SIGTERM};

use super::configure;
use super::mock::{Fault, MockServer};
use crate::storage::s3::S3Storage;
use crate::storage::{Access, Storage};

const WRITER_URL: &str = "TIDEMARK_TEST_WRITER_URL";

/// Runs a writer that ignores the signal `ignored`, and sends it `signals` while its first write is running.
/// Checks that the last one ends it.
fn interrupt_writer(server: &MockServer, ignored: i32, signals: &'static [i32]) {
    let pid = Arc::new(OnceLock::new());
    let target = pid.clone();
    let interrupt = move || {
        // SAFETY: `kill` takes no pointers, and the writer has not been reaped.
        signals.iter().for_each(|signal| assert_eq!(unsafe { libc::kill(*target.wait(), *signal) }, 0));
        // Leaves time for a premature release.
        std::thread::sleep(Duration::from_millis(100));
    };
    server.inject("PUT /bucket/k", 1, Fault::After(Arc::new(interrupt)));
    let mut writer = Command::new(std::env::current_exe().unwrap())
        .arg("signal_releases_the_lock_after_the_last_write")
        .env(WRITER_URL, format!("{ignored} http://{}", server.address))
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    pid.set(writer.id().cast_signed()).unwrap();
    assert_eq!(writer.wait().unwrap().signal(), signals.last().copied());
}

fn write_until_killed(ignored: i32, url: &str) {
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        // SAFETY: neither action runs any code.
        unsafe { libc::signal(signal, if signal == ignored { libc::SIG_IGN } else { libc::SIG_DFL }) };
    }
    let storage = S3Storage::with_config(configure("bucket", &[("AWS_ENDPOINT_URL", url)]).unwrap());
    let _lock = storage.lock(Access::Add).unwrap();
    (0..10_000).for_each(|_| storage.put("k", b"value").unwrap());
}

#[test]
fn signal_releases_the_lock_after_the_last_write() {
    if let Ok(value) = std::env::var(WRITER_URL) {
        let (ignored, url) = value.split_once(' ').unwrap();
        return write_until_killed(ignored.parse().unwrap(), url);
    }
    for (ignored, signals) in [(0, &[SIGINT][..]), (0, &[SIGHUP]), (SIGHUP, &[SIGHUP, SIGTERM])] {
        let server = MockServer::start();
        interrupt_writer(&server, ignored, signals);
        let state = server.state();
        assert_eq!(state.objects.keys().collect::<Vec<_>>(), ["k"]);
        assert!(state.log.last().unwrap().starts_with("DELETE /bucket/locks/"));
    }
}

#[test]
fn signal_leaves_the_lock_after_an_unanswered_write() {
    let server = MockServer::start();
    server.inject("PUT /bucket/k", 1, Fault::LoseResponse);
    interrupt_writer(&server, 0, &[SIGTERM]);
    assert_eq!(server.count("DELETE"), 0);
}

#[test]
fn no_write_starts_after_a_signal() {
    if let Ok(url) = std::env::var(WRITER_URL) {
        let storage = S3Storage::with_config(configure("bucket", &[("AWS_ENDPOINT_URL", &url)]).unwrap());
        // On one CPU and without preemption at wake-up, the writer gets ahead of the signal's thread.
        // SAFETY: all zeros are a valid set and a valid priority, and the calls only read them.
        unsafe {
            let mut cpus: libc::cpu_set_t = std::mem::zeroed();
            libc::CPU_SET(libc::sched_getcpu().try_into().unwrap(), &mut cpus);
            libc::sched_setaffinity(0, size_of_val(&cpus), &cpus);
            libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed());
        }
        let _lock = storage.lock(Access::Add).unwrap();
        storage.put("before", b"value").unwrap();
        signal_hook::low_level::raise(SIGTERM).unwrap();
        return storage.put("after", b"value").unwrap();
    }
    let server = MockServer::start();
    let writer = Command::new(std::env::current_exe().unwrap())
        .arg("no_write_starts_after_a_signal")
        .env(WRITER_URL, format!("http://{}", server.address))
        .stdout(Stdio::null())
        .status();
    assert_eq!(server.state().objects.keys().collect::<Vec<_>>(), ["before"]);
    assert_eq!(writer.unwrap().signal(), Some(SIGTERM));
}
