//! Finds two rows of which one would overwrite a value of the other, in a file whose order does not rule
//! that out.
//!
//! One pass finds the series and times that may occur twice, with a Bloom filter if the file is large. Only
//! their values are then compared, in one pass for each range of hashes that fits in memory.

use std::collections::HashMap;

use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::convert::{Converter, Outcome, Point};
use crate::error::{Error, Result, excerpt};
use crate::plan::Plan;
use crate::records::Open;

/// Takes 33 MiB.
pub(crate) const VALUES_MAX: usize = 800_000;
/// Takes 48 MiB. With more rows than words, more of them are suspected in vain.
const FILTER_WORDS_MAX: u64 = 6 << 20;
/// Up to this many hashes fit in the same memory. Sorting them suspects no row in vain, which saves a pass.
const SORTED_ROWS_MAX: u64 = FILTER_WORDS_MAX / 2;

/// Refuses a file with `rows` rows if it has different values for one series, time and field.
pub(crate) fn check(open: &mut Open<'_>, plan: &Plan, rows: u64, values_max: usize) -> Result {
    let Some(suspects) = find_suspects(open, plan, rows)? else { return Ok(()) };
    let (mut first, mut last) = (0, u128::MAX);
    loop {
        let mut values = HashMap::new();
        for_each_point(open, plan, |point, id, line| {
            for (target, place) in point.values.iter().filter(|_| suspects.contains(id)) {
                let name = &plan.targets.all[*target].name;
                let key = xxh3_128_with_seed(&id.to_le_bytes(), xxh3_64(name.as_bytes()));
                if !(first..=last).contains(&key) {
                    continue;
                }
                let value = hash_value(&point.line[place.clone()]);
                let (earlier, earlier_line) = *values.entry(key).or_insert((value, line));
                if earlier != value {
                    return Err(Error::refusal(format!(
                        "lines {earlier_line} and {line} have the same series and time, but differ in {}: \
                         name the columns that tell them apart with -tags, check -zone, or add -keep-last",
                        excerpt(name)
                    )));
                }
                while values.len() > values_max {
                    last = first.midpoint(last);
                    // `retain` would leave tombstones, which make the map grow.
                    values = values.drain().filter(|(key, _)| *key <= last).collect();
                }
            }
            Ok(())
        })?;
        let Some(next) = last.checked_add(1) else { return Ok(()) };
        (first, last) = (next, next.saturating_add(last - first));
    }
}

fn find_suspects(open: &mut Open<'_>, plan: &Plan, rows: u64) -> Result<Option<Filter>> {
    let words = rows.min(FILTER_WORDS_MAX) as usize;
    let mut suspects = None;
    let mut suspect = |id| suspects.get_or_insert_with(|| Filter::new(words / 2)).insert(id);
    let mut converter = Converter::new(plan, open()?);
    if rows <= SORTED_ROWS_MAX {
        let mut ids = Vec::with_capacity(words);
        while let Some((series, time)) = converter.next_key()? {
            ids.push(hash_key(series, time));
        }
        ids.sort_unstable();
        ids.windows(2).filter(|pair| pair[0] == pair[1]).for_each(|pair| suspect(pair[0]));
    } else {
        let mut seen = Filter::new(words);
        while let Some((series, time)) = converter.next_key()? {
            let id = hash_key(series, time);
            if seen.contains(id) {
                suspect(id);
            }
            seen.insert(id);
        }
    }
    Ok(suspects)
}

/// Visits each point with a hash of its series and time, and its line.
fn for_each_point(
    open: &mut Open<'_>,
    plan: &Plan,
    mut visit: impl FnMut(&Point, u128, u64) -> Result,
) -> Result {
    let mut converter = Converter::new(plan, open()?);
    while let Some(row) = converter.next()? {
        if let (Outcome::Point { time, .. }, line) = (row.outcome, row.first_line) {
            let point = &converter.point;
            visit(point, hash_key(point.series, time), line)?;
        }
    }
    Ok(())
}

fn hash_key(series: u128, time: i64) -> u128 {
    xxh3_128_with_seed(&series.to_le_bytes(), time as u64)
}

/// Hashes a value so that `1` equals `1.0`.
fn hash_value(text: &[u8]) -> u64 {
    let float = str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    float.map_or_else(|| xxh3_64(text), f64::to_bits)
}

/// A Bloom filter that keeps the bits of an entry in one word, so that it costs one cache miss.
struct Filter(Vec<u64>);

impl Filter {
    fn new(words: usize) -> Self {
        Self(vec![0; words.max(1)])
    }

    fn locate(&self, hash: u128) -> (usize, u64) {
        let bits = (0..6).fold(0, |bits, at| bits | 1 << (hash >> (64 + 6 * at) & 63));
        // A multiplication maps the hash to a word faster than a division.
        (((u128::from(hash as u64) * self.0.len() as u128) >> 64) as usize, bits)
    }

    fn insert(&mut self, hash: u128) {
        let (word, bits) = self.locate(hash);
        self.0[word] |= bits;
    }

    fn contains(&self, hash: u128) -> bool {
        let (word, bits) = self.locate(hash);
        self.0[word] & bits == bits
    }
}
