use futures_lite::future::{block_on, or};

use super::*;

fn block(byte: u8) -> AlignedBuffer {
    let mut buffer = AlignedBuffer::new();
    buffer.extend_from_slice(&[byte; BLOCK_BYTES]);
    buffer
}

#[test]
fn durable_write_in_synced_dir_survives_any_crash() {
    let disk = SimDisk::new(1);
    block_on(async {
        disk.create_dir_all("a/b").await.unwrap();
        let file = disk.open("a/b/f", OpenMode::WriteDurable).await.unwrap();
        file.write_at(0, block(7)).await.unwrap();
        disk.sync_dir("a/b").await.unwrap();
    });
    for seed in 0..50 {
        assert_eq!(disk.crash_with_seed(seed).files(), [("a/b/f".to_owned(), vec![7; BLOCK_BYTES])]);
    }
}

#[test]
fn unsynced_changes_may_be_lost_preserved_or_torn() {
    let disk = SimDisk::new(2);
    block_on(async {
        let file = disk.open("old", OpenMode::Write).await.unwrap();
        file.write_at(0, block(1)).await.unwrap();
        file.sync().await.unwrap();
        disk.sync_dir("").await.unwrap();
        file.write_at(0, block(2)).await.unwrap();
        disk.open("new", OpenMode::Write).await.unwrap();
    });
    let (mut lost, mut preserved, mut torn, mut created, mut not_created) = (0, 0, 0, 0, 0);
    for seed in 0..200 {
        let files = disk.crash_with_seed(seed).files();
        match files.iter().any(|(path, _)| path == "new") {
            true => created += 1,
            false => not_created += 1,
        }
        let bytes = &files.iter().find(|(path, _)| path == "old").unwrap().1;
        match (bytes.contains(&1), bytes.contains(&2)) {
            (true, true) => torn += 1,
            (true, false) => lost += 1,
            _ => preserved += 1,
        }
    }
    assert!(lost > 10 && preserved > 10 && torn > 10 && created > 10 && not_created > 10);
}

#[test]
fn data_is_readable_but_not_durable_after_failed_sync() {
    let disk = SimDisk::new(3);
    let lost = block_on(async {
        let file = disk.open("f", OpenMode::Write).await.unwrap();
        disk.sync_dir("").await.unwrap();
        let mut buffer = AlignedBuffer::new();
        buffer.extend_from_slice(&[9; 64 * BLOCK_BYTES]);
        file.write_at(0, buffer).await.unwrap();
        disk.fail_sync(0);
        assert!(matches!(file.sync().await, Err(Error::Io { errno: libc::EIO, .. })));
        assert_eq!(file.read_at(0, 10).await.unwrap(), [9; 10]);
        file.sync().await.unwrap();
        let bytes = &disk.crash().files()[0].1;
        bytes.len() < 64 * BLOCK_BYTES || bytes.contains(&0)
    });
    assert!(lost);
}

#[test]
fn stopped_disk_fails_and_crash_images_are_deterministic() {
    let run = |mode| {
        let disk = SimDisk::with_options(SimOptions { seed: 4, delay_polls_max: 5, capacity_bytes: None });
        disk.stop_at_change(3, mode);
        let work = async {
            disk.create_dir_all("d").await.unwrap();
            let file = disk.open("d/f", OpenMode::WriteDurable).await.unwrap();
            assert!(file.write_at(0, block(1)).await.is_err(), "change 3 must not succeed");
            assert!(disk.list("d").await.is_err());
        };
        block_on(or(work, disk.stopped()));
        disk.crash().files()
    };
    assert_eq!(run(StopMode::Fails), run(StopMode::Fails));
    run(StopMode::Hangs);
}

#[test]
fn full_disk_rejects_writes_until_space_is_available() {
    let disk = SimDisk::with_options(SimOptions { seed: 5, delay_polls_max: 0, capacity_bytes: Some(8192) });
    block_on(async {
        let file = disk.open("f", OpenMode::WriteDurable).await.unwrap();
        file.write_at(0, block(1)).await.unwrap();
        file.write_at(4096, block(1)).await.unwrap();
        assert_eq!(disk.free_bytes().await.unwrap(), 0);
        let full = file.write_at(8192, block(1)).await;
        assert!(matches!(full, Err(Error::DiskFull { free_bytes: 0 })));
        file.write_at(0, block(2)).await.unwrap();
        disk.set_capacity(None);
        file.write_at(8192, block(1)).await.unwrap();
    });
}

#[test]
fn rename_is_atomic_and_only_empty_dirs_are_removable() {
    let disk = SimDisk::new(6);
    block_on(async {
        disk.create_dir_all("d/e").await.unwrap();
        let file = disk.open("d/a", OpenMode::WriteDurable).await.unwrap();
        file.write_at(0, block(1)).await.unwrap();
        disk.sync_dir("d").await.unwrap();
        disk.rename("d/a", "d/b").await.unwrap();
        for seed in 0..30 {
            let after = disk.crash_with_seed(seed).files();
            assert_eq!(after.len(), 1);
        }
    });
    let disk = disk.crash();
    block_on(async {
        assert!(disk.remove_dir("d").await.is_err(), "the directory is not empty");
        for (path, _) in disk.files() {
            disk.remove_file(&path).await.unwrap();
        }
        disk.remove_dir("d/e").await.unwrap();
        disk.remove_dir("d").await.unwrap();
        disk.sync_dir("").await.unwrap();
        assert!(disk.list("d").await.unwrap().is_empty());
        assert!(disk.crash().files().is_empty());
    });
}
