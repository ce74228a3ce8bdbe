//! Flips bits in TSM files and truncates them. Corruption must either be harmless or be reported with its
//! file and offset. Corrupt data must never be returned.

use futures_lite::future::block_on;
use tidemark_engine::Error;
use tidemark_engine::codec::Encodings;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_engine::tsm::{BlockCache, Scrub, TsmReader};

use crate::tsm_sample::{Contents, PATH, contents, disk, file_bytes, write};

/// Reads the entire file.
fn read(disk: &SimDisk) -> Result<Contents, Error> {
    block_on(async {
        let reader = TsmReader::open(disk, PATH, BlockCache::new(1 << 20)).await?;
        contents(&reader).await
    })
}

/// Asserts that the file reads as `expected` or is reported as corrupt, and returns true in the second case.
/// `context` describes the modification.
fn check(disk: &SimDisk, expected: &Contents, context: &str) -> bool {
    match read(disk) {
        Ok(actual) => {
            assert!(actual == *expected, "{context}: read returned wrong contents");
            false
        }
        Err(Error::Corrupted { file, .. }) => {
            assert_eq!(file, PATH, "{context}");
            true
        }
        Err(error) => panic!("{context}: {error}"),
    }
}

#[test]
fn bit_flips_are_detected_or_harmless() {
    // Cold files differ only in their column encoding, so a sample of their bytes is enough.
    for (encodings, byte_stride) in [(Encodings::HOT, 1), (Encodings::COLD, 7)] {
        let disk = disk();
        write(&disk, encodings);
        let (expected, length) = (read(&disk).expect("intact file was rejected"), file_bytes(&disk).len());
        let mut harmless = 0;
        for at in (0..length).step_by(byte_stride) {
            let mask = 1 << (at % 8);
            disk.flip_bits(PATH, at, mask);
            harmless += usize::from(!check(&disk, &expected, &format!("byte {at} ^ {mask:#x}")));
            disk.flip_bits(PATH, at, mask);
        }
        // Only the padding before the footer and the magic number in the header are never read.
        assert!(harmless < 4096, "{harmless} of {length} bytes are not covered");
    }
}

#[test]
fn truncation_is_detected() {
    let disk = disk();
    write(&disk, Encodings::HOT);
    let (expected, bytes) = (read(&disk).expect("intact file was rejected"), file_bytes(&disk));
    for length in (0..bytes.len()).step_by(3) {
        disk.put_file(PATH, bytes[..length].to_vec());
        assert!(
            check(&disk, &expected, &format!("truncated to {length}")),
            "truncation to {length} was not detected"
        );
    }
}

/// Scrubs a file and returns the total number of chunks and the number of corrupt chunks.
async fn scrub_counts(reader: TsmReader<SimDisk>) -> (usize, usize) {
    let (mut scrub, yield_budget) = (Scrub::new(reader), YieldBudget::new());
    let (mut chunks, mut corrupt) = (0, 0);
    while let Some(chunk_result) = scrub.step(&yield_budget).await {
        chunks += 1;
        corrupt += usize::from(chunk_result.is_err());
    }
    (chunks, corrupt)
}

#[test]
fn scrub_detects_corruption_and_continues() {
    let disk = disk();
    write(&disk, Encodings::HOT);
    let length = file_bytes(&disk).len();
    let mut detected = 0;
    for at in (0..length - 4096).step_by(97) {
        block_on(async {
            // Open the file before corrupting it, which is the case that scrubbing exists for.
            let reader = TsmReader::open(&disk, PATH, BlockCache::new(1 << 20))
                .await
                .expect("intact file was rejected");
            disk.flip_bits(PATH, at, 0x10);
            let (chunks, corrupt) = scrub_counts(reader.clone()).await;
            disk.flip_bits(PATH, at, 0x10);
            assert!(corrupt <= 1, "byte {at}");
            assert_eq!(chunks, reader.page_count() + 1, "byte {at}");
            detected += corrupt;
        });
    }
    assert!(detected > 20, "scrub detected only {detected} corruptions");
    block_on(async {
        let reader =
            TsmReader::open(&disk, PATH, BlockCache::new(0)).await.expect("intact file was rejected");
        assert_eq!(scrub_counts(reader).await.1, 0);
    });
}
