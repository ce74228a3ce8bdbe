//! Tests the journal against crashes at every step, bit flips, truncation, I/O errors and full disks.

use std::pin::pin;

use futures_lite::future::{block_on, poll_once};
use proptest::prelude::*;

use super::record::RECORD_HEADER_BYTES;
use super::*;
use crate::disk::sim::{SimDisk, SimOptions, StopMode};
use crate::disk::{BLOCK_BYTES, Disk};
use crate::error::{Error, Result};

const DIR: &str = "wal/1";
const SEGMENT_BYTES: u64 = 8 * BLOCK_BYTES as u64;

fn preallocated() -> JournalOptions {
    JournalOptions { segment_bytes: SEGMENT_BYTES, free_bytes_min: 0, ..JournalOptions::preallocated() }
}

fn growing() -> JournalOptions {
    JournalOptions { segment_bytes: SEGMENT_BYTES, ..JournalOptions::without_preallocation() }
}

/// Returns a body that starts with `number`. Some bodies exceed a block or a segment.
fn body(number: u64) -> Vec<u8> {
    let length = match number % 7 {
        3 => 3 * BLOCK_BYTES,
        5 => 6000,
        6 if number % 14 == 6 => SEGMENT_BYTES as usize + 100,
        _ => 40 + (number % 50) as usize,
    };
    let mut bytes = number.to_le_bytes().to_vec();
    let mut state = number;
    while bytes.len() < length {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        bytes.push((state >> 56) as u8);
    }
    bytes
}

type Records = Vec<(u64, Vec<u8>)>;

async fn open(disk: &SimDisk, options: JournalOptions) -> Result<(Journal<SimDisk>, Records, ReplayReport)> {
    let mut records = Records::new();
    let collect = |sequence: u64, body: &[u8]| {
        records.push((sequence, body.to_vec()));
        Ok(())
    };
    let (journal, report) = Journal::open(disk.clone(), DIR, options, collect).await?;
    Ok((journal, records, report))
}

/// Replays the journal and asserts that there is no corruption.
fn replay(disk: &SimDisk, options: JournalOptions) -> Records {
    let (_, records, report) = block_on(open(disk, options)).unwrap();
    assert_eq!(report.corruptions, []);
    records
}

async fn append(journal: &Journal<SimDisk>, numbers: std::ops::Range<u64>) -> Result<()> {
    for number in numbers {
        journal.append(&body(number)).await?;
    }
    Ok(())
}

/// Asserts that each body is intact, and returns the sequence numbers.
fn verified_sequences(records: &Records) -> Vec<u64> {
    for (sequence, bytes) in records {
        let mut number = [0; 8];
        number.copy_from_slice(&bytes[..8]);
        assert_eq!(bytes, &body(u64::from_le_bytes(number)), "body of record {sequence}");
    }
    records.iter().map(|(sequence, _)| *sequence).collect()
}

#[test]
fn records_are_replayed_across_segments_and_restarts() {
    for options in [preallocated(), growing()] {
        let disk = SimDisk::new(1);
        for start in 0..4 {
            let (journal, records, _) = block_on(open(&disk, options)).unwrap();
            assert_eq!(verified_sequences(&records), (1..=start * 30).collect::<Vec<_>>());
            block_on(append(&journal, start * 30 + 1..start * 30 + 31)).unwrap();
        }
        assert_eq!(replay(&disk, options).len(), 120);
    }
}

#[test]
fn recycled_segments_never_replay_old_records() {
    let disk = SimDisk::new(2);
    let mut next = 1;
    for session in 0..6 {
        let (journal, _, _) = block_on(open(&disk, preallocated())).unwrap();
        journal.set_preallocating(session % 3 == 2);
        block_on(async {
            for _ in 0..40 {
                let appended = journal.append(&body(next * 2)).await.unwrap();
                assert_eq!(appended.sequence, next);
                next += 1;
                journal.make_spare().await.unwrap();
                journal.release(next.saturating_sub(3)).await.unwrap();
                assert!(journal.spare_count() <= 2 && journal.segment_count() <= 6);
            }
        });
        let remaining = replay(&disk, preallocated());
        assert!(remaining.len() < 12, "{} records are left", remaining.len());
        let sequences: Vec<u64> = remaining.iter().map(|(sequence, _)| *sequence).collect();
        assert_eq!(sequences, (next - remaining.len() as u64..next).collect::<Vec<_>>());
        assert!(remaining.iter().all(|(sequence, bytes)| bytes == &body(sequence * 2)));
    }
}

#[test]
fn grown_segments_are_recycled_without_zeroing() {
    let disk = SimDisk::new(2);
    block_on(async {
        let (journal, _, _) = open(&disk, preallocated()).await.unwrap();
        journal.set_preallocating(false);
        journal.limit_spares(usize::MAX).await.unwrap();
        let mut peak_bytes = None;
        for round in 1..4 {
            for _ in 0..20 {
                journal.append(&[round; 2 * BLOCK_BYTES]).await.unwrap();
            }
            journal.release(u64::MAX).await.unwrap();
            assert_eq!(disk.written_bytes(), u64::from(round) * 20 * 3 * BLOCK_BYTES as u64);
            assert!(disk.used_bytes() <= *peak_bytes.get_or_insert(disk.used_bytes()) + SEGMENT_BYTES);
            assert!(journal.spare_count() >= 9);
        }
        let disk = disk.crash();
        let (journal, records, _) = open(&disk, preallocated()).await.unwrap();
        assert!(records.len() == 2 && records.iter().all(|(_, body)| body[0] == 3));
        assert!(journal.spare_count() >= 9);
        journal.limit_spares(1).await.unwrap();
        assert_eq!(disk.files().len(), 2);
    });
}

#[test]
fn idle_journal_drops_spares_and_preserves_its_sequence() {
    let disk = SimDisk::new(3);
    block_on(async {
        let (journal, _, _) = open(&disk, preallocated()).await.unwrap();
        append(&journal, 1..29).await.unwrap();
        journal.roll().await.unwrap();
        journal.release(u64::MAX).await.unwrap();
        assert!(journal.spare_count() > 0);
        journal.drop_spares().await.unwrap();
        assert_eq!((journal.spare_count(), journal.segment_count(), journal.live_bytes()), (0, 1, 0));
        append(&journal, 29..30).await.unwrap();
        journal.close().await.unwrap();
        assert_eq!(journal.append(b"x").await, Err(Error::Closed));
        let (journal, records, _) = open(&disk, preallocated()).await.unwrap();
        assert_eq!(verified_sequences(&records), [29]);
        assert_eq!(journal.append(b"x").await.unwrap().sequence, 31, "29 records plus the close marker");
    });
}

/// Opens the journal, appends, creates spares, releases segments and closes it. Records acknowledged
/// sequences.
async fn run_session(
    disk: &SimDisk,
    options: JournalOptions,
    acknowledged: &std::cell::RefCell<AcknowledgedRecords>,
) -> Result<()> {
    let (journal, _, report) = open(disk, options).await?;
    assert_eq!(report.corruptions, []);
    let start = journal.next_sequence();
    acknowledged.borrow_mut().records.retain(|sequence| *sequence < start);
    // The first session's segments grow, and the second recycles them among zeroed ones.
    journal.set_preallocating(start > FIRST_SEQUENCE);
    for step in 0..14 {
        let sequence = journal.append(&body(journal.next_sequence())).await?.sequence;
        acknowledged.borrow_mut().records.push(sequence);
        if step % 3 == 0 {
            journal.make_spare().await?;
        }
        if step == 9 {
            acknowledged.borrow_mut().released_below = sequence - 3;
            journal.release(sequence - 3).await?;
        }
    }
    journal.close().await
}

#[derive(Default)]
struct AcknowledgedRecords {
    records: Vec<u64>,
    released_below: u64,
}

/// Runs two sessions and simulates a power failure at each operation that modifies the disk. For each
/// failure, checks several of the states in which it could leave the disk.
fn crash_at_every_change(options: JournalOptions, stop_mode: StopMode) {
    let changes = {
        let disk = SimDisk::new(4);
        let acknowledged = Default::default();
        block_on(async {
            run_session(&disk, options, &acknowledged).await.unwrap();
            run_session(&disk, options, &acknowledged).await.unwrap();
        });
        disk.changes()
    };
    assert!(changes > 40, "the sessions made only {changes} disk changes");
    for change in 0..changes {
        let sim = SimOptions { seed: change, delay_polls_max: 2, capacity_bytes: None };
        let disk = SimDisk::with_options(sim);
        disk.stop_at_change(change, stop_mode);
        let acknowledged = std::cell::RefCell::new(AcknowledgedRecords::default());
        let sessions = async {
            if run_session(&disk, options, &acknowledged).await.is_ok() {
                let _ = run_session(&disk, options, &acknowledged).await;
            }
        };
        block_on(futures_lite::future::or(sessions, disk.stopped()));
        let AcknowledgedRecords { records: acknowledged, released_below } = acknowledged.into_inner();
        let last = acknowledged.last().copied().unwrap_or(0);
        for seed in 0..4 {
            let after = disk.crash_with_seed(seed);
            let context = format!("stopped at change {change}, image {seed}");
            let replayed = verified_sequences(&replay(&after, options));
            for sequence in acknowledged.iter().filter(|sequence| **sequence >= released_below) {
                assert!(
                    replayed.contains(sequence),
                    "{context}: lost {sequence}; acknowledged {acknowledged:?}, found {replayed:?}"
                );
            }
            // The close marker also uses a sequence.
            assert!(
                replayed.windows(2).all(|pair| (1..3).contains(&(pair[1] - pair[0]))),
                "{context}: {replayed:?}"
            );
            assert!(
                replayed.last().is_none_or(|replayed| *replayed <= last + 2),
                "{context}: {replayed:?} includes a record that was never written"
            );
            // The recovered journal accepts appends, which survive an immediate second crash.
            block_on(async {
                let (journal, _, _) = open(&after, options).await.unwrap();
                let next = journal.next_sequence();
                append(&journal, next..next + 3).await.unwrap();
                let replayed = verified_sequences(&replay(&after.crash(), options));
                assert!(replayed.ends_with(&[next, next + 1, next + 2]), "{context}: {replayed:?}");
            });
        }
    }
}

#[test]
fn crash_at_any_disk_write_loses_and_invents_no_records() {
    crash_at_every_change(preallocated(), StopMode::Fails);
    crash_at_every_change(growing(), StopMode::Fails);
}

#[test]
fn hang_at_any_disk_write_loses_no_acknowledged_records() {
    crash_at_every_change(preallocated(), StopMode::Hangs);
}

#[test]
fn snapshot_replaces_earlier_records_atomically() {
    let run = async |disk: &SimDisk| -> Result<()> {
        let (journal, _, _) = open(disk, growing()).await?;
        append(&journal, 1..13).await?;
        journal.rewrite(&[b"one", b"two"]).await?;
        journal.append(b"three").await?;
        assert_eq!(journal.segment_count(), 1);
        Ok(())
    };
    let disk = SimDisk::new(5);
    block_on(run(&disk)).unwrap();
    assert_eq!(disk.files().len(), 1);
    for change in 0..disk.changes() {
        let disk = SimDisk::new(change);
        disk.stop_at_change(change, StopMode::Fails);
        let _ = block_on(run(&disk));
        for seed in 0..6 {
            let records = replay(&disk.crash_with_seed(seed), growing());
            let bodies: Vec<&[u8]> = records.iter().map(|(_, body)| body.as_slice()).collect();
            let is_new = [&b"one"[..], b"two", b"three"].starts_with(&bodies) && bodies.len() >= 2;
            let is_old = bodies.iter().enumerate().all(|(at, bytes)| *bytes == body(at as u64 + 1));
            assert!(is_new || is_old, "stopped at change {change}: {bodies:?}");
        }
    }
    let after = disk.crash();
    let records = replay(&after, growing());
    assert_eq!(records.last(), Some(&(15, b"three".to_vec())));
}

/// Returns a disk with a cleanly closed journal of `count` records.
fn closed_journal(options: JournalOptions, count: u64) -> SimDisk {
    let disk = SimDisk::new(6);
    block_on(async {
        let (journal, _, _) = open(&disk, options).await.unwrap();
        append(&journal, 1..count + 1).await.unwrap();
        journal.close().await.unwrap();
    });
    disk
}

/// Asserts that every replayed record is intact and that every missing record is reported.
fn check_corrupt(
    disk: &SimDisk,
    options: JournalOptions,
    count: u64,
    context: &str,
) -> (Records, ReplayReport) {
    let (journal, records, report) = block_on(open(disk, options)).unwrap();
    verified_sequences(&records);
    let missing_sequences =
        (1..=count).filter(|number| !records.iter().any(|(sequence, _)| sequence == number));
    for number in missing_sequences {
        let is_listed = report.corruptions.iter().any(|corruption| corruption.sequences.contains(&number));
        assert!(
            is_listed,
            "{context}: {number} is missing but not among the reported corruptions {:?}",
            report.corruptions
        );
    }
    // The journal still accepts and replays new records.
    block_on(async {
        let sequence = journal.append(b"more").await.unwrap().sequence;
        let (_, records, _) = open(disk, options).await.unwrap();
        assert_eq!(records.last(), Some(&(sequence, b"more".to_vec())), "{context}");
    });
    (records, report)
}

#[test]
fn bit_flip_loses_at_most_one_record_and_reports_it() {
    const COUNT: u64 = 16;
    let disk = closed_journal(preallocated(), COUNT);
    let files = disk.files();
    for (path, bytes) in &files {
        for offset in 0..bytes.len() {
            // Test every header byte and a sample of the body bytes.
            if offset % BLOCK_BYTES >= RECORD_HEADER_BYTES + 70 && offset % 61 != 0 {
                continue;
            }
            let disk = SimDisk::new(7);
            for (path, bytes) in &files {
                disk.put_file(path, bytes.clone());
            }
            disk.flip_bits(path, offset, 1 << (offset % 8));
            let (records, _) = check_corrupt(&disk, preallocated(), COUNT, &format!("{path} byte {offset}"));
            assert!(
                records.len() as u64 >= COUNT - 1,
                "{path} byte {offset}: {} records left",
                records.len()
            );
        }
    }
}

#[test]
fn any_bit_flip_in_last_record_is_reported_as_torn() {
    for options in [preallocated(), growing()] {
        let disk = SimDisk::new(1);
        block_on(async {
            let (journal, _, _) = open(&disk, options).await.unwrap();
            append(&journal, 1..3).await.unwrap();
        });
        let (path, bytes) = disk.kill().files().into_iter().next().unwrap();
        let end = BLOCK_BYTES + RECORD_HEADER_BYTES + body(2).len();
        for at in BLOCK_BYTES..end {
            for bit in 0..8 {
                let mut changed = bytes.clone();
                changed[at] ^= 1 << bit;
                let disk = SimDisk::new(1);
                disk.put_file(&path, changed);
                let (_, records, report) = block_on(open(&disk, options)).unwrap();
                assert_eq!(verified_sequences(&records), [1], "byte {at}, bit {bit}");
                assert_eq!(
                    report.torn_tail,
                    Some((path.clone(), BLOCK_BYTES as u64)),
                    "byte {at}, bit {bit}"
                );
            }
        }
    }
}

#[test]
fn truncation_at_any_length_reports_missing_records() {
    const COUNT: u64 = 16;
    for options in [preallocated(), growing()] {
        let files = closed_journal(options, COUNT).files();
        for (position, (path, bytes)) in files.iter().enumerate() {
            let is_last = position + 1 == files.len();
            for length in (0..bytes.len()).step_by(if is_last { 97 } else { 509 }) {
                let disk = SimDisk::new(8);
                for (path, bytes) in &files {
                    disk.put_file(path, bytes.clone());
                }
                disk.truncate_file(path, length);
                let context = format!("{path} truncated to {length}");
                if is_last {
                    // Truncating the last segment looks like a torn tail, so a prefix of the records remains.
                    let (_, records, _) = block_on(open(&disk, options)).unwrap();
                    let replayed = verified_sequences(&records);
                    assert!(
                        replayed.iter().copied().eq(1..replayed.len() as u64 + 1),
                        "{context}: {replayed:?}"
                    );
                } else {
                    check_corrupt(&disk, options, COUNT, &context);
                }
            }
        }
    }
}

#[test]
fn corrupt_segment_is_quarantined_on_release() {
    let disk = closed_journal(preallocated(), 16);
    let (path, _) = disk.files()[0].clone();
    disk.flip_bits(&path, 60, 1);
    block_on(async {
        let (journal, _, report) = open(&disk, preallocated()).await.unwrap();
        assert_eq!((report.corruptions[0].file.as_str(), report.corruptions[0].offset), (path.as_str(), 0));
        assert_eq!(report.corruptions[0].sequences, 1..2);
        journal.roll().await.unwrap();
        journal.release(u64::MAX).await.unwrap();
        let quarantined = disk.list(&format!("{DIR}/quarantine")).await.unwrap();
        assert_eq!(quarantined.len(), 1);
        assert!(path.ends_with(&quarantined[0].name));
    });
    assert!(replay(&disk, preallocated()).is_empty());
}

#[test]
fn failed_segment_read_is_retried_in_chunks() {
    let disk = closed_journal(preallocated(), 3);
    disk.fail_reads(0, 1);
    let (_, records, report) = block_on(open(&disk, preallocated())).unwrap();
    assert_eq!((records.len(), report.corruptions.len()), (3, 0));
}

#[test]
fn replay_retries_a_segment_that_failed_to_open() {
    let disk = closed_journal(preallocated(), 60);
    let segments = disk.files().into_iter().filter(|(path, _)| path.contains('-'));
    let (path, bytes) = segments.min().unwrap();
    let sequences = block_on(async {
        let mut replay = Replay::open(disk.clone(), DIR, preallocated()).await.unwrap();
        disk.remove_file(&path).await.unwrap();
        assert!(replay.next().await.is_err());
        disk.put_file(&path, bytes);
        let mut sequences = Vec::new();
        while let Some(record) = replay.next().await.unwrap() {
            sequences.push(record.sequence);
        }
        sequences
    });
    assert_eq!(sequences, (1..=60).collect::<Vec<_>>());
}

#[test]
fn unreadable_tail_is_corruption_until_readable_again() {
    let disk = closed_journal(preallocated(), 3);
    block_on(async {
        // Fail both the whole-segment read and the chunked retry.
        disk.fail_reads(0, 2);
        let (journal, records, report) = open(&disk, preallocated()).await.unwrap();
        assert!(records.is_empty() && report.corruptions.len() == 1, "{report:?}");
        journal.append(b"more").await.unwrap();
    });
    let (_, records, _) = block_on(open(&disk, preallocated())).unwrap();
    assert_eq!(records.len(), 4);
}

#[test]
fn failed_write_or_sync_stops_writes_and_loses_nothing() {
    for options in [preallocated(), growing()] {
        for is_sync in [false, true] {
            for after in 0..60 {
                let disk = SimDisk::new(after);
                let (journal, _, _) = block_on(open(&disk, options)).unwrap();
                match is_sync {
                    true => disk.fail_sync(after),
                    false => disk.fail_write(after),
                }
                let mut acknowledged = 0;
                let failure = loop {
                    match block_on(journal.append(&body(acknowledged + 1))) {
                        Ok(_) => acknowledged += 1,
                        Err(error) => break Some(error),
                    }
                    if acknowledged == 30 {
                        break None;
                    }
                };
                if let Some(failure) = failure {
                    assert!(matches!(failure, Error::ReadOnly { .. }), "{failure}");
                    let writes = disk.writes();
                    assert_eq!(block_on(journal.append(b"x")), Err(failure));
                    assert_eq!(disk.writes(), writes, "nothing is written after a failure");
                }
                let replayed = replay(&disk.crash(), options).len() as u64;
                assert!(
                    replayed == acknowledged || replayed == acknowledged + 1,
                    "replayed {replayed} records, but {acknowledged} were acknowledged"
                );
            }
        }
    }
}

#[test]
fn appends_resume_after_disk_full_without_restart() {
    for options in [preallocated(), growing()] {
        for capacity_blocks in 0..24 {
            let capacity = Some(capacity_blocks * BLOCK_BYTES as u64);
            let disk = SimDisk::with_options(SimOptions {
                seed: capacity_blocks,
                delay_polls_max: 0,
                capacity_bytes: capacity,
            });
            let (journal, _, _) = block_on(open(&disk, options)).unwrap();
            let mut acknowledged = Vec::new();
            let mut is_full = false;
            for number in 1..60 {
                match block_on(journal.append(&body(number))) {
                    Ok(_) => acknowledged.push(body(number)),
                    Err(Error::DiskFull { .. }) => {
                        is_full = true;
                        if number % 5 == 0 {
                            disk.set_capacity(Some((capacity_blocks + number) * BLOCK_BYTES as u64));
                        }
                        if number > 40 {
                            disk.set_capacity(None);
                        }
                    }
                    Err(error) => panic!("{error}"),
                }
            }
            assert!(is_full && acknowledged.len() > 10);
            let replayed: Vec<Vec<u8>> =
                replay(&disk.crash(), options).into_iter().map(|(_, bytes)| bytes).collect();
            let lost = acknowledged.iter().filter(|bytes| !replayed.contains(bytes)).count();
            assert_eq!(lost, 0);
        }
    }
}

#[test]
fn canceled_append_does_not_affect_later_appends() {
    for options in [preallocated(), growing()] {
        for polls in 0..12 {
            let disk =
                SimDisk::with_options(SimOptions { seed: polls, delay_polls_max: 3, capacity_bytes: None });
            let (journal, _, _) = block_on(open(&disk, options)).unwrap();
            let mut acknowledged = Vec::new();
            block_on(async {
                for number in 1..25 {
                    if number % 3 != 0 {
                        journal.append(&body(number)).await.unwrap();
                        acknowledged.push(body(number));
                        continue;
                    }
                    let bytes = body(number);
                    let mut append = pin!(journal.append(&bytes));
                    for _ in 0..polls {
                        if let Some(result) = poll_once(append.as_mut()).await {
                            result.unwrap();
                            acknowledged.push(body(number));
                            break;
                        }
                    }
                }
            });
            let replayed: Vec<Vec<u8>> =
                replay(&disk.crash(), options).into_iter().map(|(_, bytes)| bytes).collect();
            assert!(
                acknowledged.iter().all(|bytes| replayed.contains(bytes)),
                "lost a record after canceling an append at poll {polls}"
            );
        }
    }
}

#[test]
fn concurrent_appends_are_replayed_in_sequence_order() {
    let disk = SimDisk::with_options(SimOptions { seed: 9, delay_polls_max: 4, capacity_bytes: None });
    let (journal, _, _) = block_on(open(&disk, preallocated())).unwrap();
    let appends = async {
        let (one, two) = (append(&journal, 1..40), append(&journal, 40..80));
        let (one, two) = futures_lite::future::zip(one, two).await;
        one.and(two)
    };
    block_on(appends).unwrap();
    let records = replay(&disk.crash(), preallocated());
    assert_eq!(verified_sequences(&records), (1..80).collect::<Vec<_>>());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn arbitrary_bodies_round_trip(
        bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20_000), 0..20),
        repeated in any::<u8>(),
        is_preallocated in any::<bool>(),
    ) {
        let options = if is_preallocated { preallocated() } else { growing() };
        let disk = SimDisk::new(10);
        block_on(async {
            let (journal, _, _) = open(&disk, options).await.unwrap();
            for body in &bodies {
                journal.append(body).await.unwrap();
            }
            journal.append(&vec![repeated; 50_000]).await.unwrap();
        });
        let replayed: Vec<Vec<u8>> =
            replay(&disk.crash(), options).into_iter().map(|(_, bytes)| bytes).collect();
        let mut expected = bodies;
        expected.push(vec![repeated; 50_000]);
        prop_assert_eq!(replayed, expected);
    }

    #[test]
    fn arbitrary_segment_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..10_000)) {
        let disk = SimDisk::new(11);
        disk.put_file(&format!("{DIR}/0000000000000001-0000000000000001.seg"), bytes);
        block_on(open(&disk, preallocated())).unwrap();
    }
}
