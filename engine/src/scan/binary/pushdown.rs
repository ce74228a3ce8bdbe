//! Binary encoding of windows, selections, derivations and summaries.

use tidemark_calendar::months::MonthWindows;
use tidemark_calendar::time_zone::Zone;

use crate::data::Window;
use crate::data::binary::{BinaryCodec, Malformed, take_byte, take_bytes};
use crate::data::column_binary::{put_numbers, take_numbers};
use crate::scan::request::{Derivation, Ranking, Selection};
use crate::scan::summary::{Moments, Segment, Sketch, Summary, Sums, ValueCounts, WindowSummary};
use crate::{binary_enum, binary_struct};

binary_enum!(Ranking { 0 => Largest, 1 => Smallest, 2 => Earliest, 3 => Latest, 4 => Random, 5 => Distinct });
binary_struct!(Selection { window, column, ranking, count, best_per_tags, seed });
binary_struct!(Derivation { expressions, filter, outputs });
binary_struct!(WindowSummary { call, window, summary });

/// Takes the place of the length of fixed windows, which is positive.
const MONTHS_MARKER: i64 = 0;

impl BinaryCodec for Window {
    fn put(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Fixed { every, offset } => (every, offset).put(out),
            Self::Months(MonthWindows { months, first_month, offset, zone }) => {
                (MONTHS_MARKER, offset).put(out);
                (u32::from(months), u32::from(first_month), zone.map(|zone| zone.name().to_owned())).put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (every, offset) = BinaryCodec::take(bytes)?;
        if every != MONTHS_MARKER {
            return Ok(Self::Fixed { every, offset });
        }
        let (months, first_month, zone): (u32, u32, Option<String>) = BinaryCodec::take(bytes)?;
        if first_month >= months || months > u16::MAX.into() {
            return Err(Malformed("invalid number of months in a window"));
        }
        let zone =
            zone.map(|name| Zone::from_name(&name).ok_or(Malformed("unknown time zone"))).transpose()?;
        Ok(Self::Months(MonthWindows {
            months: months as u16,
            first_month: first_month as u16,
            offset,
            zone,
        }))
    }
}

impl BinaryCodec for Segment {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        let Self { field_type, first, last, increase, area } = *self;
        field_type.put(out);
        let words = [first.0 as u64, first.1, last.0 as u64, last.1, increase.to_bits(), area.to_bits()];
        out.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
    }

    #[inline]
    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let field_type = BinaryCodec::take(bytes)?;
        let (words, _) = take_bytes(bytes, size_of::<[u64; 6]>())?.as_chunks();
        let word = |at: usize| u64::from_le_bytes(words[at]);
        Ok(Self {
            field_type,
            first: (word(0) as i64, word(1)),
            last: (word(2) as i64, word(3)),
            increase: f64::from_bits(word(4)),
            area: f64::from_bits(word(5)),
        })
    }
}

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
            Self::Segment(segment) => {
                out.push(2);
                segment.put(out);
            }
            Self::Sketch(sketch) => {
                out.push(3);
                sketch.put(out);
            }
            Self::InvalidSketch => out.push(4),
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
            2 => Segment::take(bytes).map(Self::Segment),
            3 => Sketch::take(bytes).map(Self::Sketch),
            4 => Ok(Self::InvalidSketch),
            _ => Err(Malformed("unknown summary kind")),
        }
    }
}
