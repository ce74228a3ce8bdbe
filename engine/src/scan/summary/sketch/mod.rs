//! A HyperLogLog++ sketch in InfluxDB's format, so that either server can read the other's.
//!
//! The text form is `HLL_` and the base64 of these bytes. Numbers are big-endian.
//!
//! ```text
//! dense    2 · 16 · 0 · u32 65536 · one byte per register
//! sparse   2 · 16 · 1 · u32 n · n unsorted u32 keys · u32 count · u32 last key · u32 length · sorted keys
//! ```
//!
//! The first bytes are the version, the precision and the form. Sorted keys are varint deltas.
//!
//! The first 16 bits of a value's XXH64 select a register, which holds the highest *rank* so far: the
//! position of the first 1 in the remaining bits. A small sketch instead lists a *key* for each hash:
//!
//! ```text
//! first 25 bits of the hash · 0                             if those bits determine the rank
//! first 25 bits of the hash · rank - 9, in 6 bits · 1       otherwise
//! ```
//!
//! The result depends only on the set of values, not on their order or on how sketches were merged.

mod slots;
#[cfg(test)]
mod tests;

use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidemark_model::varint::{put_varint, take_varint};
use xxhash_rust::xxh64::xxh64;

pub(super) use self::slots::SketchSlots;
use crate::data::binary::{BinaryCodec, Malformed};
use crate::data::column_binary::{put_numbers, take_numbers};
use crate::data::{Column, ColumnData};

const PREFIX: &str = "HLL_";
const VERSION: u8 = 2;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;

/// The hash bits that select a register. InfluxQL offers no other precision.
const PRECISION: u8 = 16;
const REGISTERS: usize = 1 << PRECISION;
const RANK_MAX: u8 = 64 - PRECISION + 1;

/// The hash bits in a key, and how many of them follow the register's number.
const KEY_BITS: u8 = 25;
const EXTRA_BITS: u8 = KEY_BITS - PRECISION;

/// InfluxDB switches to registers when the encoded keys are larger, at about 34,000 keys. This limit is a
/// little higher, so that its sparse sketches stay sparse and give the same estimate.
const KEYS_MAX: usize = 36_000;
/// Bounds on the number of new keys that are sorted at once. Between them, it equals the number of sorted
/// keys, so that repeated values use little memory.
const UNSORTED_KEYS_MIN: usize = 64;
const UNSORTED_KEYS_MAX: usize = 2048;
/// Bounds the work of decoding. A valid sketch has at most about 100 kB.
const TEXT_BYTES_MAX: usize = 256 << 10;

/// Estimated costs of adding a value, and of processing one byte of a sketch, in nanoseconds.
const VALUE_NS: u64 = 50;
const SKETCH_BYTE_NS: u64 = 4;
/// The cost after which [`Sketch::add_step`] returns, so that its caller can yield.
const STEP_NS: u64 = 20_000;

/// The bias correction of LogLog-Beta for 2^16 registers: the factor of the number of empty registers `z`,
/// and the coefficients of the first seven powers of `ln(z + 1)`.
const BETA_LINEAR: f64 = -0.373_318_766_437_530_6;
const BETA_POWERS: [f64; 7] = [
    -1.417_040_774_481_23,
    0.407_291_847_966_125_3,
    1.561_520_339_065_841_6,
    -0.992_422_335_342_861_3,
    0.260_646_813_994_830_9,
    -0.030_538_113_696_828_07,
    0.001_557_702_101_791_05,
];

/// Estimates the number of distinct values, with a standard error of 0.4%.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Sketch {
    /// Empty if the sketch is dense. The first `sorted_count` keys are sorted and distinct.
    keys: Vec<u32>,
    sorted_count: usize,
    /// Empty if the sketch is sparse.
    registers: Vec<u8>,
}

impl Sketch {
    /// Returns the memory that the sketch holds.
    pub fn bytes(&self) -> u64 {
        (self.keys.capacity() * size_of::<u32>() + self.registers.len()) as u64
    }

    /// Returns the estimated cost of merging, encoding or counting the sketch, in nanoseconds.
    pub fn cost_ns(&self) -> u64 {
        VALUE_NS + SKETCH_BYTE_NS * self.bytes()
    }

    /// Adds some rows from the start of `rows`, skipping nulls, and advances the range. Returns the estimated
    /// cost in nanoseconds. If `merges` is set, strings are encoded sketches, and a malformed one is returned
    /// as the error.
    pub fn add_step<'a>(
        &mut self,
        column: &'a Column,
        rows: &mut Range<usize>,
        merges: bool,
    ) -> Result<u64, &'a [u8]> {
        let mut cost_ns = 0;
        while cost_ns < STEP_NS {
            let Some(row) = rows.next() else { break };
            cost_ns += VALUE_NS;
            match &column.data {
                _ if !column.is_present(row) => {}
                ColumnData::Float(values) => self.add(&values[row].to_be_bytes()),
                ColumnData::Integer(values) => self.add(&values[row].to_be_bytes()),
                ColumnData::Unsigned(values) => self.add(&values[row].to_be_bytes()),
                ColumnData::Boolean(values) => self.add(&[u8::from(values[row])]),
                ColumnData::String(values) if merges => {
                    let text = values.get(row);
                    self.merge(text).ok_or(text)?;
                    cost_ns += SKETCH_BYTE_NS * text.len() as u64;
                }
                ColumnData::String(values) => {
                    self.add(values.get(row));
                    cost_ns += values.get(row).len() as u64;
                }
            }
        }
        Ok(cost_ns)
    }

    fn add(&mut self, value: &[u8]) {
        self.add_keys(&[key_of(xxh64(value, 0))]);
    }

    #[inline]
    fn add_keys(&mut self, keys: &[u32]) {
        if !self.registers.is_empty() {
            return raise_registers(&mut self.registers, keys);
        }
        self.keys.extend_from_slice(keys);
        if self.keys.len() - self.sorted_count
            >= self.sorted_count.clamp(UNSORTED_KEYS_MIN, UNSORTED_KEYS_MAX)
        {
            self.sort_keys();
        }
    }

    fn sort_keys(&mut self) {
        // The stable sort merges runs that are already sorted.
        self.keys.sort();
        self.keys.dedup();
        self.sorted_count = self.keys.len();
        if self.keys.len() > KEYS_MAX {
            self.make_dense();
        }
    }

    fn make_dense(&mut self) {
        self.registers.resize(REGISTERS, 0);
        raise_registers(&mut self.registers, &std::mem::take(&mut self.keys));
        self.sorted_count = 0;
    }

    fn add_registers(&mut self, ranks: &[u8]) {
        self.make_dense();
        self.registers.iter_mut().zip(ranks).for_each(|(own, rank)| *own = (*own).max(*rank));
    }

    /// Drops repeated keys and spare capacity.
    fn compacted(mut self) -> Self {
        self.sort_keys();
        self.keys.shrink_to_fit();
        self
    }

    /// Adds the values of `other`.
    pub fn union_with(&mut self, other: &Self) {
        match other.registers.is_empty() {
            true => self.add_keys(&other.keys),
            false => self.add_registers(&other.registers),
        }
    }

    /// Adds the values of an encoded sketch. Returns `None`, and changes nothing, if it is malformed.
    #[must_use]
    fn merge(&mut self, text: &[u8]) -> Option<()> {
        // A numeric fill produces empty strings, and InfluxDB writes a bare prefix for "no values".
        if text.is_empty() || text == PREFIX.as_bytes() {
            return Some(());
        }
        let encoded = text.strip_prefix(PREFIX.as_bytes()).filter(|rest| rest.len() <= TEXT_BYTES_MAX)?;
        let bytes = STANDARD.decode(encoded).ok()?;
        match bytes.strip_prefix(&[VERSION, PRECISION])? {
            [SPARSE, rest @ ..] => self.add_keys(&decode_keys(rest)?),
            [DENSE, rest @ ..] => self.add_registers(decode_registers(rest)?),
            _ => return None,
        }
        Some(())
    }

    pub fn into_estimate(mut self) -> u64 {
        self.sort_keys();
        if self.registers.is_empty() {
            // Linear counting, which adds the expected number of collisions between keys.
            let slots = f64::from(1u32 << KEY_BITS);
            let estimate = slots * (slots / (slots - self.keys.len() as f64)).ln();
            return (estimate as u64).max(self.keys.len() as u64);
        }
        let mut counts = [0u32; RANK_MAX as usize + 1];
        self.registers.iter().for_each(|rank| counts[usize::from(*rank)] += 1);
        let harmonic_sum = counts.iter().rfold(0.0, |sum, count| sum / 2.0 + f64::from(*count));
        let (all, empty) = (REGISTERS as f64, f64::from(counts[0]));
        let log = (empty + 1.0).ln();
        let beta = BETA_LINEAR * empty + BETA_POWERS.iter().rfold(0.0, |sum, factor| (sum + factor) * log);
        let alpha = 0.7213 / (1.0 + 1.079 / all);
        (alpha * all * (all - empty) / (beta + harmonic_sum)).round() as u64
    }

    pub fn into_text(mut self) -> String {
        self.sort_keys();
        let mut bytes = vec![VERSION, PRECISION];
        let mut payload = self.registers;
        if payload.is_empty() {
            let mut last = 0;
            for &key in &self.keys {
                put_varint(&mut payload, u64::from(key - last));
                last = key;
            }
            bytes.push(SPARSE);
            bytes.extend([0, self.keys.len() as u32, last].into_iter().flat_map(u32::to_be_bytes));
        } else {
            bytes.push(DENSE);
        }
        bytes.extend((payload.len() as u32).to_be_bytes());
        bytes.extend(payload);
        let mut text = PREFIX.to_owned();
        STANDARD.encode_string(bytes, &mut text);
        text
    }
}

/// The form between nodes: the keys and the registers, at least one of which is empty.
impl BinaryCodec for Sketch {
    fn put(&self, out: &mut Vec<u8>) {
        (self.keys.len() as u32).put(out);
        put_numbers(out, self.keys.as_slice());
        self.registers.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let count = u32::take(bytes)? as usize;
        let keys: Vec<u32> = take_numbers(bytes, count)?;
        let registers: Vec<u8> = BinaryCodec::take(bytes)?;
        let is_valid = match registers.is_empty() {
            true => count <= KEYS_MAX + UNSORTED_KEYS_MAX && keys.iter().copied().all(is_valid_key),
            false => keys.is_empty() && are_valid_registers(&registers),
        };
        let sorted_count = if keys.is_sorted_by(|a, b| a < b) { count } else { 0 };
        if is_valid { Ok(Self { keys, sorted_count, registers }) } else { Err(Malformed("invalid sketch")) }
    }
}

fn key_of(hash: u64) -> u32 {
    let prefix = (hash >> (64 - KEY_BITS)) as u32;
    let rank = ((hash << PRECISION).leading_zeros() as u8 + 1).min(RANK_MAX);
    if rank <= EXTRA_BITS { prefix << 1 } else { prefix << 7 | u32::from(rank - EXTRA_BITS) << 1 | 1 }
}

fn register_and_rank(key: u32) -> (usize, u8) {
    match key & 1 {
        0 => ((key >> (EXTRA_BITS + 1)) as usize, (key << (31 - EXTRA_BITS)).leading_zeros() as u8 + 1),
        _ => ((key >> (EXTRA_BITS + 7)) as usize, (key >> 1 & 0x3f) as u8 + EXTRA_BITS),
    }
}

fn is_valid_key(key: u32) -> bool {
    let (register, rank) = register_and_rank(key);
    register < REGISTERS && rank <= RANK_MAX && (rank <= EXTRA_BITS) == (key & 1 == 0)
}

fn are_valid_registers(ranks: &[u8]) -> bool {
    ranks.len() == REGISTERS && ranks.iter().all(|rank| *rank <= RANK_MAX)
}

#[inline]
fn raise_registers(registers: &mut [u8], keys: &[u32]) {
    for (register, rank) in keys.iter().copied().map(register_and_rank) {
        registers[register] = registers[register].max(rank);
    }
}

fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u32::from_be_bytes(*number))
}

fn decode_registers(mut bytes: &[u8]) -> Option<&[u8]> {
    (take_u32(&mut bytes)? as usize == REGISTERS && are_valid_registers(bytes)).then_some(bytes)
}

fn decode_keys(mut bytes: &[u8]) -> Option<Vec<u32>> {
    let mut keys = Vec::new();
    for _ in 0..take_u32(&mut bytes)? {
        keys.push(take_u32(&mut bytes)?);
    }
    let (count, last) = (take_u32(&mut bytes)?, take_u32(&mut bytes)?);
    if take_u32(&mut bytes)? as usize != bytes.len() {
        return None;
    }
    let mut key = 0u32;
    for _ in 0..count {
        key = key.checked_add(u32::try_from(take_varint(&mut bytes)?).ok()?)?;
        keys.push(key);
    }
    (bytes.is_empty() && key == last && keys.iter().copied().all(is_valid_key)).then_some(keys)
}
