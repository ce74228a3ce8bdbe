//! Points that do not come from line protocol: those from Prometheus, Graphite, OpenTSDB, collectd, `SELECT
//! INTO` and continuous queries. They get series and layout IDs like parsed lines, and go to a [`Sink`]
//! without being formatted as text.
//!
//! A series key cannot represent a newline, or a backslash before a delimiter. Trailing backslashes are
//! therefore trimmed from names, and a newline becomes the two characters `\n`.
//!
//! A row layout is a measurement plus the names and types of a line's fields, in order.

use std::borrow::Cow;

use tidemark_model::point;
use tidemark_model::{MARKER_FIELD, TIME_MAX, TIME_MIN, Value, label, series_key};

use super::format::{put_point, put_row};
use super::line::is_printable;
use super::number::TIME_OUT_OF_RANGE;
use super::tables::{ParseCache, RowLayout, extend_signature, start_signature};
use super::{KEY_BYTES_MAX, Point, ROW_FIELDS_MAX, Rejection, Sink, SinkAction, Step};

/// The field that holds a finite Prometheus sample.
pub const SAMPLE_FIELD: &[u8] = b"value";

/// How much of a refused name its error shows.
const QUOTED_NAME_BYTES_MAX: usize = 256;

/// The approximate memory overhead of a row and of a series, excluding values and key.
const ROW_BYTES: usize = size_of::<Row>();
const SERIES_BYTES: usize = 64;

/// The maximum total size of the lines retained for rejected points. Later rejected points retain only their
/// rejection reason.
const REJECTED_BYTES_MAX: usize = 1 << 20;

/// The points of one batch or request, for a single database and retention policy.
#[derive(Debug, Default)]
pub struct Points {
    cache: ParseCache,
    rows: Vec<Row>,
    /// The values of all rows, in batch encoding.
    values: Vec<u8>,
    /// Rejection reasons, each with the series key if the series itself is invalid.
    rejections: Vec<(String, Vec<u8>)>,
    /// The rejected points as concatenated lines.
    rejected_lines: Vec<u8>,
    validate_keys: bool,
    /// The first name that had trailing backslashes trimmed.
    trimmed_name: Option<String>,
    /// The approximate memory usage.
    bytes: usize,
    /// The part of `bytes` that is in `cache`.
    cached_bytes: usize,
    /// Scratch buffer for the series key being built.
    key: Vec<u8>,
    /// Scratch buffer for the bytes that identify the current row's layout.
    signature: Vec<u8>,
}

#[derive(Debug, Clone, Copy)]
enum Row {
    Point {
        series: u32,
        layout: u32,
        timestamp: i64,
        /// The offset and length in `values`.
        values: (u32, u32),
    },
    Rejected {
        /// An index into `rejections`.
        reason: u32,
        /// The offset and length in `rejected_lines`.
        line: (u32, u32),
    },
}

/// A handle to a series in [`Points`]: either its ID or the index of its rejection reason.
#[derive(Debug, Clone, Copy)]
pub struct Series(Result<u32, u32>);

impl Points {
    /// Creates an empty set. If `validate_keys` is set, series with unprintable names are rejected.
    pub fn new(validate_keys: bool) -> Self {
        Self { validate_keys, ..Self::default() }
    }

    /// Makes room for series keys of this total length.
    pub fn with_key_bytes(mut self, bytes: usize) -> Self {
        self.cache.reserve_key_bytes(bytes);
        self
    }

    /// Returns the number of rows, including rejected ones.
    #[inline]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the approximate memory usage in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns an upper bound on the memory in use, except for the text of rejected points (about 1 MiB).
    pub fn allocated_bytes(&self) -> usize {
        self.cache.allocated_bytes() + 2 * (self.bytes - self.cached_bytes - self.rejected_lines.len())
    }

    /// Returns the first name that had trailing backslashes trimmed, if any.
    #[inline]
    pub fn trimmed_name(&self) -> Option<&str> {
        self.trimmed_name.as_deref()
    }

    /// Registers a series and returns its handle for [`add`](Self::add). Tags with empty values are skipped.
    /// If the series is invalid, every point added with the handle is rejected.
    pub fn series<'n>(
        &mut self,
        measurement: &'n [u8],
        tags: impl IntoIterator<Item = (&'n [u8], &'n [u8])>,
    ) -> Series {
        let measurement = self.sanitize_name(measurement);
        let mut escaped = Vec::new();
        for (name, value) in tags {
            let value = self.sanitize_name(value);
            if !value.is_empty() {
                escaped.push((escape_tag(self.sanitize_name(name)), value));
            }
        }
        if !escaped.is_sorted_by(|a, b| a.0 <= b.0) {
            escaped.sort_by(|a, b| a.0.cmp(&b.0));
        }
        self.key.clear();
        series_key::escape_measurement_into(&mut self.key, &measurement);
        for (name, value) in &escaped {
            self.key.push(b',');
            self.key.extend_from_slice(name);
            self.key.push(b'=');
            series_key::escape_tag_into(&mut self.key, value);
        }
        if let Some(reason) = self.validation_error(&measurement, &escaped) {
            let mut key = std::mem::take(&mut self.key);
            key.truncate(KEY_BYTES_MAX);
            return Series(Err(self.add_rejection(reason, key)));
        }
        let key = std::mem::take(&mut self.key);
        let series = self.canonical_series(&key, &measurement);
        self.key = key;
        series
    }

    /// Like [`series`](Self::series), but keeps each value [exactly](label), and refuses a name that it would
    /// have to change.
    pub fn exact_series(&mut self, metric: &[u8], labels: &[(&[u8], &[u8])]) -> Series {
        let mut names = labels.iter().map(|(name, _)| *name).chain([metric]);
        let unstorable = names.find(|name| !label::is_storable(name));
        let unstorable = unstorable.map(|name| (name, "has a line break or ends with a backslash"));
        let reserved = label::conflict_with_edits(labels).map(|name| (name, "is reserved"));
        if let Some((name, problem)) = unstorable.or(reserved) {
            let name = String::from_utf8_lossy(&name[..name.len().min(QUOTED_NAME_BYTES_MAX)]);
            let reason = format!("the name {name:?} {problem}: relabel it");
            let key = series_key::escape_measurement(&label::stored_form(metric));
            return Series(Err(self.add_rejection(reason, key)));
        }
        let edited = labels.iter().filter(|(name, value)| !name.is_empty() && !label::is_storable(value));
        let edits = Vec::from_iter(edited.map(|(name, value)| (label::edits_key(name), label::edits(value))));
        let edits = edits.iter().map(|(key, edits)| (key.as_slice(), edits.as_slice()));
        let series = self.series(metric, labels.iter().copied().chain(edits));
        // Nothing is lost, so there is nothing to log.
        self.trimmed_name = None;
        series
    }

    /// Registers a series whose key is known to be canonical and valid.
    pub(super) fn canonical_series(&mut self, key: &[u8], measurement: &[u8]) -> Series {
        let hash = series_key::hash(key);
        let raw_key_id = self.cache.find(hash, key).unwrap_or_else(|| {
            self.bytes += key.len() + SERIES_BYTES;
            self.cached_bytes += key.len() + SERIES_BYTES;
            self.cache.add_canonical(key, hash, measurement)
        });
        Series(Ok(self.cache.series_id(raw_key_id)))
    }

    /// Adds a point, unless `fields` is empty. Floats must be finite.
    pub fn add<'n>(
        &mut self,
        series: Series,
        timestamp: i64,
        fields: impl IntoIterator<Item = (&'n [u8], Value)>,
    ) {
        let series_id = match series.0 {
            Ok(series_id) => series_id,
            Err(reason) => return self.add_rejected_row(reason, None, timestamp, fields),
        };
        if !(TIME_MIN..=TIME_MAX).contains(&timestamp) {
            let reason = self.add_rejection(TIME_OUT_OF_RANGE.to_owned(), Vec::new());
            return self.add_rejected_row(reason, Some(series_id), timestamp, fields);
        }
        let (mut start, mut field_count, mut time_field_value) = (self.begin_row(series_id), 0, None);
        for (name, value) in fields {
            if name == b"time" {
                time_field_value = Some(value);
                continue;
            }
            if field_count > 0 && field_count % ROW_FIELDS_MAX == 0 {
                self.end_row(series_id, timestamp, start);
                start = self.begin_row(series_id);
            }
            let name = self.sanitize_name(name);
            extend_signature(&mut self.signature, value.field_type(), &name);
            point::put_value(&mut self.values, &value);
            field_count += 1;
        }
        if field_count > 0 {
            self.end_row(series_id, timestamp, start);
        } else if let Some(time_field_value) = time_field_value {
            let measurement = self.cache.measurement(self.cache.series(series_id).measurement_id);
            let reason = Rejection::TimeFieldOnly { measurement }.to_string();
            let reason = self.add_rejection(reason, Vec::new());
            self.add_rejected_row(reason, Some(series_id), timestamp, [(&b"time"[..], time_field_value)]);
        }
    }

    /// Adds a Prometheus sample: to the float field `value` if it is finite, and otherwise, with all its
    /// bits, to [`MARKER_FIELD`].
    pub fn add_sample(&mut self, series: Series, timestamp: i64, sample: f64) {
        let (name, value) = match sample.is_finite() {
            true => (SAMPLE_FIELD, Value::Float(sample)),
            false => (MARKER_FIELD, Value::Integer(sample.to_bits() as i64)),
        };
        let (Ok(series_id), TIME_MIN..=TIME_MAX) = (series.0, timestamp) else {
            // This rejects the point. A valid one cannot go there, because its name would be sanitized.
            return self.add(series, timestamp, [(name, value)]);
        };
        let start = self.begin_row(series_id);
        extend_signature(&mut self.signature, value.field_type(), name);
        point::put_value(&mut self.values, &value);
        self.end_row(series_id, timestamp, start);
    }

    /// Starts a row and returns the offset of its values.
    fn begin_row(&mut self, series: u32) -> usize {
        self.signature.clear();
        start_signature(&mut self.signature, self.cache.series(series).measurement_id);
        self.values.len()
    }

    fn end_row(&mut self, series: u32, timestamp: i64, start: usize) {
        let measurement_id = self.cache.series(series).measurement_id;
        let Some(layout) =
            self.cache.find_layout(&self.signature).or_else(|| self.add_layout(measurement_id))
        else {
            let layout = RowLayout::from_signature(&[], measurement_id, &self.signature);
            let mut values = &self.values[start..];
            let fields = layout.field_refs().map_while(|(field_type, name)| {
                point::take_value(&mut values, field_type).map(|value| (name, value))
            });
            let fields: Vec<_> = fields.collect();
            let reason = self.add_rejection("duplicate fields".to_owned(), Vec::new());
            self.add_rejected_row(reason, Some(series), timestamp, fields);
            return self.values.truncate(start);
        };
        let length = self.values.len() - start;
        self.bytes += length + ROW_BYTES;
        let values = (start as u32, length as u32);
        self.rows.push(Row::Point { series, layout, timestamp, values });
    }

    /// Adds the row layout for `self.signature`. Returns `None` if it has duplicate field names.
    fn add_layout(&mut self, measurement_id: u32) -> Option<u32> {
        let layout = RowLayout::from_signature(
            self.cache.measurement(measurement_id),
            measurement_id,
            &self.signature,
        );
        let mut names: Vec<_> = layout.fields.iter().map(|(_, name)| name).collect();
        names.sort_unstable();
        if names.windows(2).any(|pair| pair[0] == pair[1]) {
            return None;
        }
        self.bytes += self.signature.len() + SERIES_BYTES;
        Some(self.cache.intern_layout(&self.signature, || layout))
    }

    fn add_rejection(&mut self, reason: String, key: Vec<u8>) -> u32 {
        self.bytes += reason.len() + key.len() + size_of::<(String, Vec<u8>)>();
        self.rejections.push((reason, key));
        self.rejections.len() as u32 - 1
    }

    /// Adds a rejected point. `series` is its series ID, if the series itself is valid.
    fn add_rejected_row<'n>(
        &mut self,
        reason: u32,
        series: Option<u32>,
        timestamp: i64,
        fields: impl IntoIterator<Item = (&'n [u8], Value)>,
    ) {
        let start = self.rejected_lines.len();
        if start < REJECTED_BYTES_MAX {
            let key = series.map_or(&*self.rejections[reason as usize].1, |series| self.cache.key(series));
            put_point(&mut self.rejected_lines, key, fields.into_iter(), timestamp);
        }
        let length = self.rejected_lines.len() - start;
        self.bytes += length + ROW_BYTES;
        self.rows.push(Row::Rejected { reason, line: (start as u32, length as u32) });
    }

    /// Formats the point at index `at`, even a rejected one, as a line with a nanosecond timestamp.
    pub fn line(&self, at: usize) -> Vec<u8> {
        let mut line = Vec::new();
        match self.rows[at] {
            Row::Rejected { line: (start, length), .. } => {
                line.extend_from_slice(&self.rejected_lines[start as usize..][..length as usize]);
            }
            Row::Point { series, layout, timestamp, values: (start, length) } => {
                let values = &self.values[start as usize..][..length as usize];
                let fields = self.cache.layout(layout).field_refs();
                put_row(&mut line, self.cache.key(series), fields, values, timestamp);
            }
        }
        line
    }

    /// Returns the error for the series in `self.key` if it is invalid. The messages match the parser's.
    fn validation_error(
        &self,
        measurement: &[u8],
        tags: &[(Cow<'_, [u8]>, Cow<'_, [u8]>)],
    ) -> Option<String> {
        let all_printable = || {
            let names = tags.iter().flat_map(|(name, value)| [name, value]);
            is_printable(measurement) && names.into_iter().all(|name| is_printable(name))
        };
        if measurement.is_empty() {
            Some("missing measurement".to_owned())
        } else if tags.iter().any(|(name, _)| name.is_empty()) {
            Some("missing tag key".to_owned())
        } else if tags.iter().any(|(name, _)| name.as_ref() == b"time") {
            Some(Rejection::TimeTag { measurement }.to_string())
        } else if tags.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            Some("duplicate tags".to_owned())
        } else if self.key.len() > KEY_BYTES_MAX {
            Some(format!("max key length exceeded: {} > {KEY_BYTES_MAX}", self.key.len()))
        } else if self.validate_keys && !all_printable() {
            Some(Rejection::InvalidUnicode { key: &self.key }.to_string())
        } else {
            None
        }
    }

    /// Returns the [stored form](label::stored_form), and remembers the first name that loses a backslash.
    fn sanitize_name<'n>(&mut self, name: &'n [u8]) -> Cow<'n, [u8]> {
        if name.ends_with(b"\\") && self.trimmed_name.is_none() {
            self.trimmed_name = Some(String::from_utf8_lossy(name).into_owned());
        }
        label::stored_form(name)
    }

    /// Passes up to `points_max` points to the sink, starting at index `at`. Stops early if the sink pauses.
    pub fn step<S: Sink>(&self, at: &mut usize, sink: &mut S, points_max: usize) -> Step {
        let stop = at.saturating_add(points_max);
        while let Some(row) = self.rows.get(*at) {
            if *at == stop {
                return Step::More;
            }
            match *row {
                Row::Rejected { reason, .. } => {
                    sink.reject(*at as u32, &Rejection::Other(&self.rejections[reason as usize].0))
                }
                Row::Point { series, layout, timestamp, values: (start, length) } => {
                    let point = Point {
                        line: *at as u32,
                        series,
                        hash: self.cache.series(series).hash,
                        key: self.cache.key(series),
                        layout: self.cache.layout(layout),
                        timestamp,
                        values: &self.values[start as usize..][..length as usize],
                        text: &[],
                    };
                    if sink.point(&point) == SinkAction::Pause {
                        return Step::Paused;
                    }
                }
            }
            *at += 1;
        }
        Step::Done
    }
}

/// Escapes a tag name for use in a series key.
fn escape_tag(name: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    if !name.iter().any(|byte| matches!(byte, b',' | b'=' | b' ')) {
        return name;
    }
    let mut escaped = Vec::with_capacity(name.len() + 4);
    series_key::escape_tag_into(&mut escaped, &name);
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records the points and rejections that a sink receives, as text.
    #[derive(Default)]
    struct RecordingSink(Vec<String>);

    impl Sink for RecordingSink {
        fn point(&mut self, point: &Point<'_>) -> SinkAction {
            assert_eq!(point.hash, series_key::hash(point.key));
            let mut line = Vec::new();
            point.put_line(&mut line);
            self.0.push(String::from_utf8(line).expect("the text is not UTF-8"));
            SinkAction::Continue
        }

        fn reject(&mut self, line: u32, reason: &Rejection<'_>) {
            self.0.push(format!("{line}: {reason}"));
        }
    }

    fn check(points: &Points, expected: &[&str]) {
        let mut sink = RecordingSink::default();
        assert_eq!(points.step(&mut 0, &mut sink, usize::MAX), Step::Done);
        assert_eq!(sink.0, expected);
    }

    fn add(points: &mut Points, measurement: &str, tags: &[(&str, &str)], value: f64) {
        let tags = tags.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        let series = points.series(measurement.as_bytes(), tags);
        points.add(series, 7, [(&b"value"[..], Value::Float(value))]);
    }

    #[test]
    fn series_key_matches_line_protocol() {
        let mut points = Points::default();
        add(&mut points, "c,p u", &[("b=", "x y"), ("a", "=1,"), ("none", "")], 1.5);
        add(&mut points, "c,p u", &[("a", "=1,"), ("b=", "x y")], 2.0);
        check(&points, &[r"c\,p\ u,a=\=1\,,b\==x\ y value=1.5 7", r"c\,p\ u,a=\=1\,,b\==x\ y value=2 7"]);
    }

    #[test]
    fn trailing_backslashes_and_newlines_are_sanitized() {
        let mut points = Points::default();
        add(&mut points, "disk", &[("host", "a"), ("volume", r"C:\")], 1.0);
        assert_eq!(points.trimmed_name(), Some(r"C:\"));
        add(&mut points, r"disk\\", &[("name\\", r"C:\x\,"), ("only", r"\")], 1.0);
        add(&mut points, "a\nb", &[("t", "c\n")], 1.0);
        check(
            &points,
            &["disk,host=a,volume=C: value=1 7", r"disk,name=C:\x\\, value=1 7", r"a\nb,t=c\n value=1 7"],
        );
    }

    #[test]
    fn invalid_points_are_rejected_individually() {
        let mut points = Points::new(true);
        add(&mut points, "m", &[("time", "noon")], 1.0);
        add(&mut points, "", &[], 1.0);
        add(&mut points, "m", &[("a", "1"), ("a\\", "2")], 1.0);
        add(&mut points, "m", &[("a", "\u{1}")], 1.0);
        add(&mut points, "m", &[("a", &"x".repeat(KEY_BYTES_MAX))], 1.0);
        add(&mut points, "m", &[("a", "b")], 1.0);
        let series = points.series(b"m", []);
        points.add(series, i64::MAX, [(&b"value"[..], Value::Float(1.0))]);
        points.add(series, 1, [(&b"time"[..], Value::Integer(1))]);
        points.add(series, 1, []);
        points.add(series, 1, [(&b"v"[..], Value::Float(1.0)), (&b"v\\"[..], Value::Float(2.0))]);
        check(
            &points,
            &[
                "0: invalid tag key: input tag \"time\" on measurement \"m\" is invalid",
                "1: missing measurement",
                "2: duplicate tags",
                "3: key contains invalid unicode: \"m,a=\u{1}\"",
                "4: max key length exceeded: 65539 > 65535",
                "m,a=b value=1 7",
                "6: time outside range -9223372036854775806 - 9223372036854775806",
                "7: invalid field name: input field \"time\" on measurement \"m\" is invalid",
                "8: duplicate fields",
            ],
        );
        let line = |at| String::from_utf8(points.line(at)).expect("the text is not UTF-8");
        assert_eq!(line(0), "m,time=noon value=1 7");
        assert_eq!(line(1), " value=1 7");
        assert!(line(4).starts_with("m,a=xxx") && line(4).ends_with("x value=1 7"));
        assert_eq!(line(5), "m,a=b value=1 7");
        assert_eq!(line(6), "m value=1 9223372036854775807");
        assert_eq!((line(7), line(8)), ("m time=1i 1".to_owned(), "m v=1,v=2 1".to_owned()));
    }

    #[test]
    fn sample_keeps_its_bits_in_the_field_for_its_kind() {
        let check = |bits: u64, name: &[u8], text: &str| {
            let mut points = Points::default();
            let (valid, invalid) = (points.series(b"m", []), points.series(b"", []));
            for (series, timestamp) in [(valid, 7), (invalid, 7), (valid, i64::MAX)] {
                points.add_sample(series, timestamp, f64::from_bits(bits));
            }
            let Row::Point { layout, .. } = points.rows[0] else { panic!("the sample was rejected") };
            let (field_type, field) = &points.cache.layout(layout).fields[0];
            let stored = match point::take_value(&mut &points.values[..], *field_type) {
                Some(Value::Float(value)) if value.is_finite() => value.to_bits(),
                Some(Value::Integer(bits)) => bits as u64,
                other => panic!("unexpected value {other:?}"),
            };
            assert_eq!((stored, &field[..]), (bits, name));
            assert!(points.rows[1..].iter().all(|row| matches!(row, Row::Rejected { .. })));
            let lines = [0, 1, 2].map(|at| String::from_utf8_lossy(&points.line(at)).into_owned());
            assert_eq!(
                lines,
                [format!("m {text} 7"), format!(" {text} 7"), format!("m {text} {}", i64::MAX)]
            );
        };
        check(1.5f64.to_bits(), SAMPLE_FIELD, "value=1.5");
        check((-0f64).to_bits(), SAMPLE_FIELD, "value=-0");
        check(0x7ff0_0000_0000_0002, MARKER_FIELD, "value=NaN");
        check(u64::MAX, MARKER_FIELD, "value=NaN");
        check(f64::INFINITY.to_bits(), MARKER_FIELD, "value=+Inf");
        check(f64::NEG_INFINITY.to_bits(), MARKER_FIELD, "value=-Inf");
    }

    #[test]
    fn other_inputs_cannot_name_the_marker_field() {
        let mut points = Points::default();
        let series = points.series(b"m", []);
        points.add(series, 1, [(MARKER_FIELD, Value::Float(1.0))]);
        assert_ne!(points.cache.layout(0).fields[0].1, MARKER_FIELD);
    }

    #[test]
    fn retained_lines_of_rejected_points_are_bounded() {
        let mut points = Points::default();
        let series = points.series(b"m", [(&b"t"[..], "x".repeat(10_000).as_bytes())]);
        for _ in 0..1_000 {
            points.add(series, i64::MAX, [(&b"v"[..], Value::Integer(1))]);
        }
        assert!(points.line(50).len() > 10_000 && points.line(999).is_empty());
        assert!(points.bytes() < 2 * REJECTED_BYTES_MAX, "rejected points use {} bytes", points.bytes());
    }

    #[test]
    fn wide_point_is_split_into_rows() {
        let mut points = Points::default();
        let names: Vec<_> = (0..ROW_FIELDS_MAX + 2).map(|at| format!("f{at}").into_bytes()).collect();
        let series = points.series(b"m", []);
        points.add(series, 1, names.iter().map(|name| (name.as_slice(), Value::String(b"x".to_vec()))));
        assert_eq!(points.len(), 2);
        points.rows.remove(0);
        check(&points, &["m f4096=\"x\",f4097=\"x\" 1"]);
    }

    #[test]
    fn paused_point_is_offered_again() {
        struct PausingSink(u32, Vec<i64>);
        impl Sink for PausingSink {
            fn point(&mut self, point: &Point<'_>) -> SinkAction {
                self.0 += 1;
                if self.0 % 2 == 1 {
                    return SinkAction::Pause;
                }
                self.1.push(point.timestamp);
                SinkAction::Continue
            }
            fn reject(&mut self, _: u32, _: &Rejection<'_>) {}
        }
        let mut points = Points::default();
        let series = points.series(b"m", []);
        (0..5).for_each(|at| points.add(series, at, [(&b"v"[..], Value::Boolean(true))]));
        let (mut sink, mut at) = (PausingSink(0, Vec::new()), 0);
        while points.step(&mut at, &mut sink, 2) != Step::Done {}
        assert_eq!(sink.1, [0, 1, 2, 3, 4]);
    }
}
