use std::os::fd::AsRawFd;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake};
use std::time::Duration;

use futures_lite::future::{poll_once, zip};
use tidemark_ring::Features;

use super::*;
use crate::disk::write_lock::try_lock;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, DiskFile};
use crate::error::Error;

struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs `test` in a new subdirectory of `parent`.
fn on_disk(parent: &Path, has_ring: bool, test: impl AsyncFnOnce(DirectDisk)) {
    let dir = tempfile::tempdir_in(parent).unwrap();
    let ring = has_ring.then(|| Ring::install(Features::Deferred).unwrap());
    let _threads = IoThreads::install().unwrap();
    let disk = DirectDisk::new(dir.path().to_owned());
    assert_eq!(disk.ring.is_some(), has_ring);
    let (mut test, waker) = (pin!(test(disk)), Arc::new(Unpark(std::thread::current())).into());
    while test.as_mut().poll(&mut Context::from_waker(&waker)) == Poll::Pending {
        ring.iter().for_each(|ring| ring.poll());
        std::thread::park_timeout(Duration::from_micros(200));
    }
}

/// Runs `test` without a ring and with one.
fn on_disks_in(parent: &Path, test: impl AsyncFn(DirectDisk)) {
    for has_ring in [false, true] {
        on_disk(parent, has_ring, &test);
    }
}

pub(crate) fn on_disks(test: impl AsyncFn(DirectDisk)) {
    on_disks_in(&std::env::temp_dir(), test);
}

fn pattern(blocks: usize) -> AlignedBuffer {
    let mut buffer = AlignedBuffer::new();
    let bytes: Vec<u8> = (0..blocks * BLOCK_BYTES).map(|at| (at % 251) as u8).collect();
    buffer.extend_from_slice(&bytes);
    buffer
}

async fn writes_and_reads(disk: impl Disk, mode: OpenMode) {
    let file = disk.open("f", mode).await.unwrap();
    let buffer = file.write_at(0, pattern(600)).await.unwrap();
    file.sync().await.unwrap();
    let expected = buffer.as_slice();
    for (offset, length) in [(0, 4096), (1, 1), (4095, 2), (5000, 100_000), (3, 600 * 4096 - 3), (7, 0)] {
        let actual = file.read_at(offset as u64, length).await.unwrap();
        assert!(
            actual == expected[offset..offset + length],
            "wrong data in {length} bytes at offset {offset}"
        );
    }
    let tail = file.read_at(600 * 4096 - 10, 100).await.unwrap();
    assert_eq!(tail, expected[600 * 4096 - 10..]);
    assert!(file.read_at(601 * 4096, 5).await.unwrap().is_empty());
    assert_eq!(file.length().await.unwrap(), 600 * 4096);
    file.truncate(5000).await.unwrap();
    assert_eq!(file.length().await.unwrap(), 5000);
    assert_eq!(file.read_at(4090, 10_000).await.unwrap(), expected[4090..5000]);
    file.close().await.unwrap();
    let file = disk.open("f", OpenMode::Read).await.unwrap();
    assert_eq!(file.read_at(4999, 10).await.unwrap(), expected[4999..5000]);
    file.close().await.unwrap();
}

#[test]
fn written_data_is_readable_at_any_offset() {
    on_disks(|disk| writes_and_reads(disk, OpenMode::WriteDurable));
    on_disks(|disk| writes_and_reads(disk, OpenMode::Write));
}

#[test]
fn reading_does_not_update_the_access_time() {
    on_disks(async |disk| {
        std::fs::write(disk.path("f"), "text").unwrap();
        let times = std::fs::FileTimes::new().set_accessed(std::time::UNIX_EPOCH);
        std::fs::File::open(disk.path("f")).unwrap().set_times(times).unwrap();
        let file = disk.open("f", OpenMode::Read).await.unwrap();
        assert_eq!(file.read_at(0, 4).await.unwrap(), b"text");
        file.close().await.unwrap();
        assert_eq!(std::fs::metadata(disk.path("f")).unwrap().accessed().unwrap(), std::time::UNIX_EPOCH);
    });
}

#[test]
fn file_system_without_direct_io_is_supported() {
    open_file(Path::new("/proc/version"), OpenMode::Read).unwrap();
    let tmpfs_dir = Path::new("/dev/shm");
    if tmpfs_dir.is_dir() {
        on_disks_in(tmpfs_dir, |disk| writes_and_reads(disk, OpenMode::WriteDurable));
    }
}

async fn changes_entries(disk: impl Disk) {
    disk.create_dir_all("a/b/c").await.unwrap();
    disk.create_dir_all("a/b/c").await.unwrap();
    let file = disk.open("a/b/one", OpenMode::Write).await.unwrap();
    file.write_at(0, pattern(1)).await.unwrap();
    file.close().await.unwrap();
    disk.rename("a/b/one", "a/b/two").await.unwrap();
    disk.sync_dir("a/b").await.unwrap();
    let dir = DirEntry { name: "c".into(), is_dir: true, length: 0 };
    let two = DirEntry { name: "two".into(), is_dir: false, length: 4096 };
    assert_eq!(disk.list("a/b").await.unwrap(), [dir.clone(), two]);
    disk.remove_file("a/b/two").await.unwrap();
    disk.remove_file("a/b/two").await.unwrap();
    assert_eq!(disk.list("a/b").await.unwrap(), [dir]);
    assert!(disk.remove_dir("a").await.is_err_and(|error| error.is_failed_removal()));
    for directory in ["a/b/c", "a/b", "a", "a"] {
        disk.remove_dir(directory).await.unwrap();
    }
    assert!(disk.list("").await.unwrap().is_empty() && disk.list("a").await.unwrap().is_empty());
    assert!(disk.free_bytes().await.unwrap() > 0);
}

#[test]
fn entries_are_created_listed_renamed_and_removed() {
    on_disks(changes_entries);
}

#[test]
fn missing_file_error_has_path_and_errno() {
    on_disks(async |disk| {
        match disk.open("nothing", OpenMode::Read).await {
            Err(Error::Io { operation: Operation::Open, path, errno: libc::ENOENT }) => {
                assert!(path.ends_with("nothing"))
            }
            other => panic!("{:?}", other.err()),
        }
        let renamed = disk.rename("nothing", "x").await;
        assert!(matches!(renamed, Err(Error::Io { operation: Operation::Rename, errno: libc::ENOENT, .. })));
        assert!(disk.sync_dir("nowhere").await.is_err());
    });
}

#[test]
fn direct_io_is_used_where_supported() {
    on_disks(async |disk| {
        let file = disk.open("f", OpenMode::WriteDurable).await.unwrap();
        let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(disk.path("f"));
        assert!(status_flags(&file).await & libc::O_DIRECT != 0 || direct.is_err());
    });
}

async fn status_flags(file: &DirectFile) -> libc::c_int {
    // SAFETY: the call takes no pointers.
    file.call(|file| unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETFL) }).await
}

#[test]
fn canceled_ring_write_holds_the_write_lock_until_it_ends() {
    on_disk(&std::env::temp_dir(), true, async |disk| {
        let file = disk.open("f", OpenMode::WriteDurable).await.unwrap();
        assert!(poll_once(file.write_at(0, pattern(3))).await.is_none());
        drop(file);
        disk.threads.finish_calls();
        assert!(try_lock(File::open(disk.path("f")).unwrap().as_raw_fd()).is_err());
        let file = disk.open("f", OpenMode::Write).await.unwrap();
        assert!(file.read_at(0, 4 * BLOCK_BYTES).await.unwrap() == pattern(3).as_slice());
    });
}

#[test]
fn durable_write_completes_while_all_other_queues_are_full() {
    on_disk(&std::env::temp_dir(), false, async |disk| {
        let (release, released) = flume::bounded::<()>(0);
        let mut stalled = Vec::new();
        for class in [IoClass::Read, IoClass::Bulk, IoClass::Namespace].repeat(1100) {
            let released = released.clone();
            let mut call = Box::pin(disk.threads.run(class, move || released.recv().is_err()));
            assert!(poll_once(&mut call).await.is_none());
            stalled.push(call);
        }
        let file = disk.open("wal", OpenMode::WriteDurable).await.unwrap();
        assert_ne!(status_flags(&file).await & libc::O_DSYNC, 0);
        file.write_at(0, pattern(1)).await.unwrap();
        disk.sync_dir("").await.unwrap();
        drop(release);
        for call in stalled {
            assert!(call.await);
        }
        assert!(!disk.threads.is_busy());
    });
}

#[test]
fn canceled_call_holds_the_write_lock_until_it_ends() {
    on_disk(&std::env::temp_dir(), false, async |disk| {
        let file = disk.open("f", OpenMode::Write).await.unwrap();
        let (step, steps) = flume::bounded(0);
        let mut call = Box::pin(file.call(move |_| steps.iter().count()));
        assert!(poll_once(&mut call).await.is_none());
        step.send(()).unwrap();
        drop(call);
        file.close().await.unwrap();
        assert!(try_lock(File::open(disk.path("f")).unwrap().as_raw_fd()).is_err());
        zip(disk.open("f", OpenMode::Write), async { drop(step) }).await.0.unwrap();
    });
}
