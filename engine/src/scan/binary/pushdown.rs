//! Binary encoding of windows, selections, derivations and summaries.

use tidemark_calendar::months::MonthWindows;
use tidemark_calendar::time_zone::Zone;

use crate::data::Window;
use crate::data::binary::{BinaryCodec, Malformed, take_byte};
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
    fn put(&self, out: &mut Vec<u8>) {
        self.field_type.put(out);
        put_numbers(out, &[self.first.0 as u64, self.first.1, self.last.0 as u64, self.last.1]);
        put_numbers(out, &[self.increase, self.area]);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let field_type = BinaryCodec::take(bytes)?;
        let words: Vec<u64> = take_numbers(bytes, 6)?;
        let [first, last] = [0, 2].map(|at| (words[at] as i64, words[at + 1]));
        Ok(Self {
            field_type,
            first,
            last,
            increase: f64::from_bits(words[4]),
            area: f64::from_bits(words[5]),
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
