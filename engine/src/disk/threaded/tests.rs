use futures_lite::future::{block_on, poll_once, zip};

use super::*;
use crate::disk::uring::tests::{changes_entries, pattern, writes_and_reads};

fn on_disk(test: impl AsyncFnOnce(ThreadedDisk)) {
    let dir = tempfile::tempdir().unwrap();
    block_on(test(ThreadedDisk::new(dir.path().to_owned(), IoThreads::install().unwrap())));
}

#[test]
fn written_data_is_readable_at_any_offset() {
    on_disk(async |disk| writes_and_reads(disk, OpenMode::WriteDurable).await);
    on_disk(async |disk| writes_and_reads(disk, OpenMode::Write).await);
}

#[test]
fn entries_are_created_listed_renamed_and_removed() {
    on_disk(changes_entries);
}

#[test]
fn file_system_without_direct_io_is_supported() {
    open_file(Path::new("/proc/version"), OpenMode::Read).unwrap();
}

#[test]
fn durable_write_completes_while_all_other_queues_are_full() {
    on_disk(async |disk| {
        let (release, released) = flume::bounded::<()>(0);
        let mut stalled = Vec::new();
        for class in [IoClass::Read, IoClass::Bulk, IoClass::Namespace].repeat(1100) {
            let released = released.clone();
            let mut call = Box::pin(disk.threads.run(class, move || released.recv().is_err()));
            assert!(poll_once(&mut call).await.is_none());
            stalled.push(call);
        }
        let file = disk.open("wal", OpenMode::WriteDurable).await.unwrap();
        // SAFETY: the call takes no pointers.
        assert_ne!(unsafe { libc::fcntl(file.file().as_raw_fd(), libc::F_GETFL) } & libc::O_DSYNC, 0);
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
    on_disk(async |disk| {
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
