//! Mutates seed inputs by changing, inserting, removing and splicing bits, bytes, ranges and numbers.

/// Maximum size of a generated input.
const INPUT_BYTES_MAX: usize = 64 * 1024;

/// Boundary values that often expose parser bugs.
const BOUNDARY_VALUES: [u64; 10] =
    [0, 1, 0x7f, 0x80, 0xff, 0xffff, 0x7fff_ffff, 0xffff_ffff, i64::MAX as u64, u64::MAX];

pub struct Mutator {
    state: u64,
    corpus: Vec<Vec<u8>>,
}

impl Mutator {
    pub fn new(seed: u64, corpus: Vec<Vec<u8>>) -> Self {
        assert!(!corpus.is_empty(), "a target needs at least one seed input");
        Self { state: seed, corpus }
    }

    fn random(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.random() % bound.max(1) as u64) as usize
    }

    /// Returns a seed input with a few mutations applied.
    pub fn next(&mut self) -> Vec<u8> {
        let at = self.below(self.corpus.len());
        let mut input = self.corpus[at].clone();
        for _ in 0..1 + self.below(8) {
            self.mutate(&mut input);
        }
        input.truncate(INPUT_BYTES_MAX);
        input
    }

    fn mutate(&mut self, input: &mut Vec<u8>) {
        let at = self.below(input.len());
        match self.below(9) {
            0 if !input.is_empty() => input[at] ^= 1 << self.below(8),
            1 if !input.is_empty() => input[at] = self.random() as u8,
            2 => {
                let byte = self.random() as u8;
                input.insert(at.min(input.len()), byte);
            }
            3 if !input.is_empty() => {
                let end = (at + 1 + self.below(16)).min(input.len());
                input.drain(at..end);
            }
            4 => input.truncate(at),
            5 => {
                let boundary = BOUNDARY_VALUES[self.below(BOUNDARY_VALUES.len())].to_le_bytes();
                let width = 1 << self.below(4);
                for (slot, byte) in input.iter_mut().skip(at).zip(&boundary[..width]) {
                    *slot = *byte;
                }
            }
            6 if !input.is_empty() => {
                let end = (at + 1 + self.below(64)).min(input.len());
                let chunk = input[at..end].to_vec();
                let to = self.below(input.len());
                input.splice(to..to, chunk);
            }
            7 => {
                let other = self.below(self.corpus.len());
                let other = self.corpus[other].clone();
                let from = self.below(other.len());
                input.truncate(at);
                input.extend_from_slice(&other[from..]);
            }
            _ => {
                let symbols = b",= \\\"\n'();/*-+.0iuf{}[]:$";
                let symbol = symbols[self.below(symbols.len())];
                input.insert(at.min(input.len()), symbol);
            }
        }
    }
}
