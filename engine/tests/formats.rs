//! Golden file tests. Files written by earlier builds must still open, and the current build must write
//! identical bytes.
//!
//! After a deliberate format change, which needs a new format number, run with `TIDEMARK_GOLDEN=write` and
//! keep the old file under its old name.

use std::path::PathBuf;

use futures_lite::future::block_on;
use tidemark_engine::codec::{Encodings, Format};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::tsm::{BlockCache, TsmReader};

use crate::tsm_sample::{Contents, PATH, contents, disk, file_bytes, write};

/// Returns the contents of a golden file. If `TIDEMARK_GOLDEN` is set, first overwrites the file with
/// `bytes`.
fn golden(name: &str, bytes: &[u8]) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if std::env::var_os("TIDEMARK_GOLDEN").is_some() {
        std::fs::write(&path, bytes).expect("failed to write golden file");
    }
    std::fs::read(&path).expect("failed to read golden file")
}

/// Verifies and reads a TSM file with the given bytes.
fn read_file(disk: &SimDisk, bytes: Vec<u8>) -> Contents {
    disk.put_file(PATH, bytes);
    block_on(async {
        let reader = TsmReader::open(disk, PATH, BlockCache::new(0)).await.expect("failed to open file");
        reader.verify().await.expect("file is corrupt");
        contents(&reader).await.expect("failed to read file")
    })
}

/// An upgrade of zstd or LZ4 may change the bytes without changing the format.
#[test]
fn tsm_output_matches_the_golden_files() {
    for (name, format) in [("format1.tsm", Format::Basic), ("format3.tsm", Format::Extended)] {
        let disk = disk();
        write(&disk, Encodings::hot(format));
        let written = file_bytes(&disk);
        let expected = read_file(&disk, written.clone());
        let old = golden(name, &written);
        assert!(read_file(&disk, old.clone()) == expected, "{name} has different contents");
        let first = written.iter().zip(&old).position(|(a, b)| a != b);
        assert!(written == old, "the bytes of {name} have changed, first at {first:?}");
    }
}

/// Releases up to 0.2.0 reused the encoding parameters of one block for the next.
#[test]
fn choice_of_encodings_does_not_affect_the_contents() {
    let disk = disk();
    write(&disk, Encodings::hot(Format::Basic));
    let expected = read_file(&disk, file_bytes(&disk));
    assert!(read_file(&disk, include_bytes!("golden/format1_shared_choices.tsm").to_vec()) == expected);
}

/// `lz4_flex` 0.14 chose other matches than later versions do.
#[test]
fn choice_of_lz4_matches_does_not_affect_the_contents() {
    let disk = disk();
    write(&disk, Encodings::hot(Format::Basic));
    let expected = read_file(&disk, file_bytes(&disk));
    assert!(read_file(&disk, include_bytes!("golden/format1_earlier_lz4.tsm").to_vec()) == expected);
}

#[test]
fn float_summation_order_affects_only_statistics() {
    let disk = disk();
    write(&disk, Encodings::hot(Format::Basic));
    let expected = read_file(&disk, file_bytes(&disk));
    for name in ["format1_sums_in_order.tsm", "format1_sums_in_quarters.tsm"] {
        let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
        let mut old = read_file(&disk, std::fs::read(path).expect("failed to read golden file"));
        let pairs = expected.summaries.iter().zip(&old.summaries);
        let differing = pairs.filter(|(now, then)| now != then).count();
        assert_eq!(
            (expected.summaries.len(), differing),
            (old.summaries.len(), 1),
            "only the block with more than 512 rows should differ"
        );
        old.summaries.clone_from(&expected.summaries);
        assert!(old == expected, "{name} has different contents");
    }
}
