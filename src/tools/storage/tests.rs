//! The behavior that every [`Storage`] must have.

use std::path::Path;

use super::{Access, Storage, open};

/// Returns bytes whose period divides no part or buffer size.
pub(super) fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index % 251) as u8).collect()
}

fn read(storage: &dyn Storage, key: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    storage.open(key).unwrap()?.read_to_end(&mut bytes).unwrap();
    Some(bytes)
}

fn sorted<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items: Vec<_> = items.into_iter().collect();
    items.sort();
    items
}

fn keys(storage: &dyn Storage, dir: &str) -> Vec<String> {
    sorted(storage.list(dir).unwrap().into_iter().map(|object| object.key))
}

/// Tests an empty storage with a listing of `objects` objects and a file of `file_bytes` bytes.
pub(super) fn check_contract(storage: &dyn Storage, objects: usize, file_bytes: usize) {
    assert_eq!(storage.top_level_names().unwrap(), [""; 0]);
    assert_eq!(storage.list("files").unwrap(), []);
    check_objects(storage);
    check_listing(storage, objects);
    check_files(storage, file_bytes);
    check_locks(storage);
}

fn check_objects(storage: &dyn Storage) {
    for key in [".top", "dir/a b+c/é&<%20>?#=.x"] {
        assert_eq!((storage.stat(key).unwrap(), read(storage, key)), (None, None));
        storage.delete(key).unwrap();
        for contents in [&b"first"[..], b"", b"second"] {
            storage.put(key, contents).unwrap();
            assert_eq!(read(storage, key).unwrap(), contents);
            assert_eq!(storage.stat(key).unwrap().unwrap().bytes, contents.len() as u64);
        }
    }
    assert_eq!(sorted(storage.top_level_names().unwrap()), [".top", "dir"]);
    assert_eq!(keys(storage, "dir"), ["dir/a b+c/é&<%20>?#=.x"]);

    // The clock of a file system may not advance between two writes.
    let before = storage.stat(".top").unwrap();
    let has_changed = |_| {
        storage.put(".top", b"SECOND").unwrap();
        storage.stat(".top").unwrap() != before
    };
    assert!((0..1000).any(has_changed));
    storage.delete(".top").unwrap();
    assert_eq!((storage.stat(".top").unwrap(), read(storage, ".top")), (None, None));
}

fn check_listing(storage: &dyn Storage, objects: usize) {
    let expected = sorted((0..objects).map(|index| format!("many/{}/{index}", index % 3)));
    for key in expected.iter().map(String::as_str).chain(["many-more/x", "many0"]) {
        storage.put(key, key.as_bytes()).unwrap();
    }
    assert_eq!(keys(storage, "many"), expected);
    for object in storage.list("many").unwrap().into_iter().take(10) {
        assert_eq!(storage.stat(&object.key).unwrap(), Some(object));
    }
    storage.delete(&expected[0]).unwrap();
    assert_eq!(keys(storage, "many"), expected[1..]);
}

fn check_files(storage: &dyn Storage, file_bytes: usize) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("upload");
    for length in [0, 300_000, file_bytes] {
        let contents = pattern(length);
        std::fs::write(&path, &contents).unwrap();
        storage.put_file("files/1/file", &path).unwrap();
        assert!(!path.exists());
        storage.abort_uploads(&|_| true).unwrap();
        assert!(read(storage, "files/1/file").unwrap() == contents);
        assert_eq!(storage.list("files").unwrap(), [storage.stat("files/1/file").unwrap().unwrap()]);
    }
}

fn check_locks(storage: &dyn Storage) {
    use Access::{Add, Delete, Read};
    for held in [Add, Read, Delete] {
        let lock = storage.lock(held).unwrap();
        for wanted in [Add, Read, Delete] {
            let is_compatible = matches!((held, wanted), (Read, Read | Add) | (Add, Read));
            match storage.lock(wanted) {
                Ok(_) => assert!(is_compatible, "{wanted:?} was granted during {held:?}"),
                Err(error) => {
                    assert!(
                        !is_compatible && error.message().contains("is in use"),
                        "{held:?}, {wanted:?}: {error}"
                    )
                }
            }
        }
        lock.check().unwrap();
    }
}

#[test]
fn local_directory_fulfills_the_contract() {
    let dir = tempfile::tempdir().unwrap();
    check_contract(&*open(&dir.path().join("new")).unwrap(), 10, 1 << 20);
}

#[test]
#[ignore = "needs an S3 server; run scripts/test-long s3"]
fn real_s3_server_fulfills_the_contract() {
    let url =
        std::env::var("TIDEMARK_TEST_S3_URL").expect("TIDEMARK_TEST_S3_URL must name an empty s3:// prefix");
    let storage = |prefix| open(Path::new(&format!("{url}/{prefix}"))).unwrap();
    // Two pages and three parts.
    check_contract(&*storage("ab"), 1100, 33 << 20);
    check_contract(&*storage("a/"), 10, 17 << 20);
    check_contract(&*storage("x y+z/é"), 10, 17 << 20);
}
