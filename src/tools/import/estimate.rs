//! Estimates the number of values in a source from its TSM indexes, and detects corrupt indexes. Backup
//! archives are not checked until they are unpacked.

use std::path::Path;

use super::source::SourceGroup;
use crate::tsm1::Damage;
use crate::tsm1::block::{Block, Decoder};
use crate::tsm1::tsm_file::{TsmFile, Window};

/// Values in a full block. All blocks of a key except the last are assumed to be full.
const BLOCK_VALUES: u64 = 1000;

/// Number of final blocks decoded per file to estimate their average size.
const SAMPLES: u64 = 64;

#[derive(Debug, Default)]
pub struct Survey {
    pub values: u64,
    pub damages: Vec<Damage>,
}

pub fn survey(groups: &[SourceGroup]) -> Survey {
    let mut survey = Survey::default();
    for path in groups.iter().flat_map(|group| &group.shards).flat_map(|shard| &shard.tsm) {
        match values_of(path) {
            Ok(values) => survey.values += values,
            Err(damage) => survey.damages.push(damage),
        }
    }
    survey
}

fn values_of(path: &Path) -> Result<u64, Damage> {
    let (file, mut window, mut times) = (TsmFile::open(path)?, Window::default(), Vec::new());
    let mut keys = file.keys();
    let (mut whole, mut last, mut sampled) = (0, 0, 0);
    while keys.next()? {
        whole += keys.entries.len() as u64 - 1;
        last += 1;
        if let Some(entry) = keys.entries.last().filter(|_| last <= SAMPLES) {
            // Ignore corrupt blocks here, because the import reports them.
            let block = window.block(&file, entry).ok().and_then(|bytes| Block::open(bytes).ok());
            let read = block.map(|block| Decoder::default().times(block.times, &mut times));
            sampled += u64::from(read.is_some_and(|read| read.is_ok()));
        }
    }
    Ok(whole * BLOCK_VALUES + last * times.len() as u64 / sampled.max(1))
}
