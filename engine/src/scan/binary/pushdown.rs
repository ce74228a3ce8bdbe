//! Binary encoding of selections, derivations and summaries.

use crate::model::binary::{BinaryCodec, Malformed, take_byte};
use crate::model::column_binary::{put_numbers, take_numbers};
use crate::scan::request::{Derivation, Ranking, Selection};
use crate::scan::summary::{Moments, Summary, Sums, ValueCounts, WindowSummary};
use crate::{binary_enum, binary_struct};

binary_enum!(Ranking { 0 => Largest, 1 => Smallest, 2 => Earliest, 3 => Latest, 4 => Random, 5 => Distinct });
binary_struct!(Selection { window, column, ranking, count, best_per_tags, seed });
binary_struct!(Derivation { expressions, filter, outputs });
binary_struct!(WindowSummary { call, window, summary });

impl BinaryCodec for Summary {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Moments(Moments { sums: Sums { count, center, deviations, squares }, points }) => {
                out.push(0);
                put_numbers(out, &[*count, *center, *deviations, *squares]);
                points.iter().map(|(time, value)| (*time, value.to_bits())).collect::<Vec<_>>().put(out);
            }
            Self::Values(ValueCounts { singles, counted }) => {
                out.push(1);
                (singles.len() as u32).put(out);
                put_numbers(out, singles);
                counted.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        match take_byte(bytes)? {
            0 => {
                let sums: Vec<f64> = take_numbers(bytes, 4)?;
                let sums = Sums { count: sums[0], center: sums[1], deviations: sums[2], squares: sums[3] };
                let points = Vec::<(i64, u64)>::take(bytes)?.into_iter();
                let points = points.map(|(time, bits)| (time, f64::from_bits(bits))).collect();
                Ok(Self::Moments(Moments { sums, points }))
            }
            1 => {
                let length = u32::take(bytes)? as usize;
                let (singles, counted) = (take_numbers(bytes, length)?, BinaryCodec::take(bytes)?);
                Ok(Self::Values(ValueCounts { singles, counted }))
            }
            _ => Err(Malformed("unknown summary kind")),
        }
    }
}
