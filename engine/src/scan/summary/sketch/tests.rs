//! Tests the sketch format. The fingerprints are from `TestHll_SumAndMergeHll` of InfluxDB 1.12.4.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::{RANK_MAX, REGISTERS, Sketch};
use crate::data::binary::{decode_exact, encode};
use crate::data::{Column, ColumnData, StringColumn};
use crate::scan::summary::Summary;

/// Returns the input of InfluxDB's test: 3,000 results of Go's `rand.New(rand.NewSource(42)).Uint64()`. The
/// file has the first 607, and each later one is the sum of two earlier ones.
fn go_random_numbers() -> Vec<u64> {
    let first = include_str!("go_random.txt").split_whitespace();
    let mut numbers: Vec<u64> = first.map(|hex| u64::from_str_radix(hex, 16).unwrap()).collect();
    for at in 607..3000 {
        numbers.push(numbers[at - 607].wrapping_add(numbers[at - 273]));
    }
    numbers
}

fn sketch_of(numbers: impl IntoIterator<Item: ToString>) -> Sketch {
    let mut sketch = Sketch::default();
    numbers.into_iter().for_each(|number| sketch.add(number.to_string().as_bytes()));
    sketch
}

fn merged(parts: [Sketch; 2]) -> Sketch {
    let mut sketch = Sketch::default();
    parts.into_iter().for_each(|part| sketch.merge(part.into_text().as_bytes()).unwrap());
    sketch
}

#[test]
fn sketches_have_the_same_bytes_as_in_influxdb() {
    let fingerprint = |sketch: &Sketch| {
        let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, sketch.clone().into_text().as_bytes());
        hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    let numbers = go_random_numbers();
    let parts = [sketch_of(&numbers[..2000]), sketch_of(&numbers[1000..])];
    assert_eq!(fingerprint(&parts[0]), "c59fa799fe8e78ab5347de385bf2a7c5b8085882");
    assert_eq!(fingerprint(&parts[1]), "5f1696dfb455baab7fdb56ffd2197d27b09d6dcf");
    let mut all = merged(parts);
    // InfluxDB does this in every merge.
    all.make_dense();
    assert_eq!(fingerprint(&all), "e5320860aa322efe9af268e171df916d2186c75f");
    assert_eq!(all.into_estimate(), 2994);
}

#[test]
fn merging_equals_adding_all_values() {
    for (split, count) in [(0, 1u64), (30, 100), (20_000, 40_000), (100, 50_000), (49_900, 50_000)] {
        let parts = [sketch_of(0..split), sketch_of(split..count)];
        let mut united = parts[0].clone();
        united.union_with(&parts[1]);
        let all = merged(parts);
        assert!(united.compacted() == all.clone().compacted(), "{split} of {count}");
        assert!(all.clone().into_text() == sketch_of((0..count).rev()).into_text(), "{split} of {count}");
        assert!(all.into_estimate().abs_diff(count) <= count / 64, "{split} of {count}");
    }
}

#[test]
fn corrupt_sketches_never_panic() {
    let estimate = |bytes: &[u8]| {
        let mut sketch = Sketch::default();
        sketch.merge(format!("HLL_{}", STANDARD.encode(bytes)).as_bytes())?;
        sketch.make_dense();
        Some(sketch.into_estimate())
    };
    let mut dense = sketch_of(0..5);
    dense.make_dense();
    for sketch in [sketch_of(0..5), dense] {
        let bytes = STANDARD.decode(&sketch.into_text()[4..]).unwrap();
        assert_eq!(estimate(&bytes), Some(5));
        for at in 1..bytes.len().min(40) {
            assert_eq!(estimate(&bytes[..at]), None, "truncated at {at}");
            assert_eq!(estimate(&[&bytes[..at], &[!bytes[at]], &bytes[at + 1..]].concat()), None, "{at}");
        }
    }
    for key in [0, 1, 0x7f, 0xffff_fffe_u32] {
        assert_eq!(estimate(&[&[2, 16, 1, 0, 0, 0, 1][..], &key.to_be_bytes(), &[0; 12]].concat()), None);
    }
}

#[test]
fn sketches_round_trip_between_nodes() {
    let mut dense = sketch_of(0..5);
    dense.make_dense();
    let sketches = [Sketch::default(), sketch_of(0..3000).compacted(), dense];
    for summary in sketches.into_iter().map(Summary::Sketch).chain([Summary::InvalidSketch]) {
        let bytes = encode(&summary);
        assert!(decode_exact::<Summary>(&bytes) == Ok(summary));
        assert!(decode_exact::<Summary>(&bytes[..bytes.len() - 1]).is_err());
    }
}

#[test]
fn corrupt_sketches_from_other_nodes_are_rejected() {
    let is_accepted = |keys: Vec<u32>, registers: Vec<u8>| {
        decode_exact::<Sketch>(&encode(&Sketch { keys, sorted_count: 0, registers })).is_ok()
    };
    assert!(is_accepted(vec![4, 2], Vec::new()));
    assert!(!is_accepted(vec![0x7f], Vec::new()));
    assert!(!is_accepted(vec![0xffff_fffe], Vec::new()));
    assert!(!is_accepted(vec![2; REGISTERS], Vec::new()));
    assert!(!is_accepted(vec![2], vec![0; REGISTERS]));
    assert!(!is_accepted(Vec::new(), vec![0; REGISTERS - 1]));
    assert!(!is_accepted(Vec::new(), vec![RANK_MAX + 1; REGISTERS]));
}

#[test]
fn repeated_values_use_little_memory() {
    assert!(sketch_of((0..5000u32).map(|at| at % 7)).bytes() <= 512);
}

#[test]
fn long_strings_are_added_in_separate_steps() {
    let mut strings = StringColumn { ends: Vec::new(), bytes: Vec::new() };
    (0..3).for_each(|_| strings.push(&[b'x'; 30_000]));
    let (column, mut rows) = (Column { data: ColumnData::String(strings), present: None }, 0..3);
    assert!(Sketch::default().add_step(&column, &mut rows, false).is_ok());
    assert_eq!(rows, 1..3);
}
