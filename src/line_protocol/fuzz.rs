//! The fuzz target, which checks that all parsing paths give the same result.

use tidemark_model::series_key;

use super::{Options, Parser, Point, Rejection, Scratch, Sink, SinkAction, Step};

/// Parses a body with both the fast and the slow path and compares the results. This is the fuzzer's entry
/// point.
///
/// # Panics
///
/// Panics if the results differ or a point is malformed.
pub fn fuzz(body: &[u8]) {
    for unsigned in [false, true] {
        let (slow, _) = parse_whole(body, unsigned, false, Scratch::default());
        let (fast, scratch) = parse_whole(body, unsigned, true, Scratch::default());
        assert_eq!(fast, slow, "BUG: fast and slow paths differ on {:?}", String::from_utf8_lossy(body));
        let (warm, mut scratch) = parse_whole(body, unsigned, true, scratch);
        assert_eq!(warm, slow, "BUG: warm cache changes the result for {:?}", String::from_utf8_lossy(body));
        scratch.cache.disable_series_cache();
        let (uncached, scratch) = parse_whole(body, unsigned, true, scratch);
        assert_eq!(
            uncached,
            slow,
            "BUG: uncached mode changes the result for {:?}",
            String::from_utf8_lossy(body)
        );
        let chunked = parse_chunked(body, unsigned, scratch);
        assert_eq!(chunked, slow, "BUG: chunking changes the result for {:?}", String::from_utf8_lossy(body));
    }
}

/// A parser's complete output: points, rejections and the error text.
#[derive(Debug, PartialEq)]
struct ParseOutput {
    /// Per point: line number, key, hash, measurement, field types and names, timestamp, values and text.
    points: Vec<(u32, Vec<u8>, u64, Vec<u8>, Vec<(u8, Vec<u8>)>, i64, Vec<u8>, Vec<u8>)>,
    rejections: Vec<(u32, String)>,
    errors: Option<String>,
}

impl Sink for ParseOutput {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        assert_eq!(point.hash, series_key::hash(point.key), "BUG: hash does not match the key");
        let mut rest = point.values;
        for (field_type, _) in &point.layout.fields {
            let length = tidemark_model::point::value_length(rest, *field_type);
            rest = &rest[length.expect("BUG: value fails to decode")..];
        }
        assert!(rest.is_empty(), "BUG: more values than the row layout has fields");
        self.points.push((
            point.line,
            point.key.to_vec(),
            point.hash,
            point.layout.measurement.clone(),
            point.layout.fields.iter().map(|(field_type, name)| (*field_type as u8, name.clone())).collect(),
            point.timestamp,
            point.values.to_vec(),
            point.text.to_vec(),
        ));
        SinkAction::Continue
    }

    fn reject(&mut self, line: u32, reason: &Rejection<'_>) {
        self.rejections.push((line, reason.to_string()));
    }
}

fn fuzz_options(unsigned: bool) -> Options {
    Options { precision: super::Precision::Nanosecond, now: 1_000_000_007, unsigned, validate_keys: false }
}

/// Parses a body in two chunks, split after the last newline in its first half.
fn parse_chunked(body: &[u8], unsigned: bool, scratch: Scratch) -> ParseOutput {
    let mut parser = Parser::new(fuzz_options(unsigned), scratch);
    let mut sink = ParseOutput { points: Vec::new(), rejections: Vec::new(), errors: None };
    let split_at = memchr::memrchr(b'\n', &body[..body.len() / 2]).map_or(0, |newline| newline + 1);
    parser.begin_chunk(false);
    while parser.step(&body[..split_at], &mut sink, 64) != Step::Done {}
    let rest = &body[parser.consumed()..];
    parser.begin_chunk(true);
    while parser.step(rest, &mut sink, 64) != Step::Done {}
    sink.errors = parser.into_errors().0;
    sink
}

fn parse_whole(body: &[u8], unsigned: bool, fast_path: bool, scratch: Scratch) -> (ParseOutput, Scratch) {
    let mut parser = Parser::new(fuzz_options(unsigned), scratch);
    parser.fast_path = fast_path;
    let mut sink = ParseOutput { points: Vec::new(), rejections: Vec::new(), errors: None };
    while parser.step(body, &mut sink, 64) != Step::Done {}
    let scratch;
    (sink.errors, scratch) = parser.into_errors();
    (sink, scratch)
}
