//! Fuzzes the request decoders, and fails if one allocates more than its allowance or holds more than it is
//! charged.
//!
//! An input is a template, so that a few mutations can describe a large request:
//!
//! ```text
//! decoder  size  prefix  `  repeated part  `  suffix
//! ```
//!
//! The size is a digit from 0 (512 bytes) to 9 (256 KiB). Each `@` in the repeated part becomes a five-digit
//! counter.

use tidemark::http::fuzz;
use tidemark_runtime::heap::{live_bytes, measure_peak};

/// The allowance on a core with 64 MiB.
const ALLOWANCE: usize = 16 << 20;

/// Covers fixed costs, and the error of the heap's count.
const SLACK_BYTES: u64 = 32 << 10;

/// The limit for a remote write 2.0 with its labels written out. It allows several batches.
const EXPANDED_BYTES_MAX: u64 = 4 << 20;

pub fn run(input: &[u8]) {
    let [decoder, size, template @ ..] = input else { return };
    let body = expand(template, 512 << (size.wrapping_sub(b'0') % 10));
    let ((), peak) = measure_peak(|| decode(*decoder, &body));
    assert!(peak <= ALLOWANCE as u64, "BUG: {} bytes expanded to {peak}, beyond the allowance", body.len());
}

fn decode(decoder: u8, body: &[u8]) {
    let text = String::from_utf8_lossy(body);
    let nested = in_field_1(body);
    match decoder {
        b'l' => super::writer::write_lines(body, ALLOWANCE as u64),
        b'j' => check_held(|| fuzz::query("SELECT $a FROM m", &text, ALLOWANCE)),
        b'r' => check_held(|| fuzz::prometheus_read(&nested, ALLOWANCE)),
        b'R' => check_held(|| fuzz::prometheus_read(body, ALLOWANCE)),
        // Sorting the labels of one series, and the spare capacity for the text of rejected points.
        b'w' => check_peak(3 << 20, || fuzz::prometheus_write(body)),
        b's' => check_peak(3 << 20, || fuzz::prometheus_write(&nested)),
        b'v' => check_peak(3 << 20, || fuzz::prometheus_write_v2(body, EXPANDED_BYTES_MAX)),
        b'x' => check_peak(3 << 20, || fuzz::prometheus_write_v2(&with_symbols(body), EXPANDED_BYTES_MAX)),
        // A copy in which invalid UTF-8 is replaced.
        b'f' => check_peak(2 * text.len(), || fuzz::form(body, None)),
        b'm' => check_peak(2 * text.len(), || fuzz::form(body, Some("X"))),
        // Compiling the regex that selects all measurements.
        b'd' if body.len() <= 32 << 10 => check_peak(512 << 10, || fuzz::delete_v2(body)),
        b't' => ["catalogue", "fields", "restore"]
            .into_iter()
            .for_each(|path| check_peak(0, || fuzz::transfer(path, body))),
        b'i' => tidemark::fuzz_listeners(&body[..body.len().min(64 << 10)]),
        _ => {
            let json = format!(r#"{{"a":"{}"}}"#, "x".repeat(10_000));
            check_held(|| fuzz::query(&text, if text.contains('$') { &json } else { "" }, ALLOWANCE));
        }
    }
}

/// Checks a decoder that returns its result and its charge.
fn check_held<T>(decode: impl FnOnce() -> Option<(T, usize)>) {
    let Some((result, charged)) = decode() else { return };
    let with_result = live_bytes();
    drop(result);
    let held = with_result.saturating_sub(live_bytes());
    assert!(held <= charged as u64 + SLACK_BYTES, "BUG: {held} bytes are held, but {charged} are charged");
}

/// Checks a decoder that returns its charge, and may briefly use `scratch_bytes` more.
fn check_peak(scratch_bytes: usize, decode: impl FnOnce() -> u64) {
    let (charged, peak) = measure_peak(decode);
    let limit = charged + scratch_bytes as u64 + SLACK_BYTES;
    assert!(peak <= limit, "BUG: {peak} bytes were allocated, but {charged} are charged");
}

fn expand(template: &[u8], length: usize) -> Vec<u8> {
    let mut parts = template.splitn(3, |byte| *byte == b'`');
    let [prefix, repeated, suffix] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let (mut body, mut count) = (prefix.to_vec(), 0);
    while body.len() < length && !repeated.is_empty() {
        for byte in repeated {
            match byte {
                b'@' => body.extend_from_slice(format!("{count:05}").as_bytes()),
                _ => body.push(*byte),
            }
        }
        count += 1;
    }
    body.extend_from_slice(suffix);
    body
}

/// Wraps a protobuf message in another.
fn in_field_1(content: &[u8]) -> Vec<u8> {
    let mut message = vec![0x0a];
    prost::encoding::encode_varint(content.len() as u64, &mut message);
    message.extend_from_slice(content);
    message
}

/// Returns a remote write 2.0 with one series, and symbols for it to refer to.
fn with_symbols(series: &[u8]) -> Vec<u8> {
    let mut request = Vec::new();
    for symbol in ["", "__name__", "a", "b c", "time", &"x".repeat(4_000), &"y".repeat(40_000)] {
        prost::encoding::string::encode(4, &symbol.to_owned(), &mut request);
    }
    request.push(0x2a);
    prost::encoding::encode_varint(series.len() as u64, &mut request);
    request.extend_from_slice(series);
    request
}

pub fn seeds() -> Vec<Vec<u8>> {
    let seeds: &[&[u8]] = &[
        b"l9`m@ f@=1\n`",
        b"l9`m@ f@=1\n@ f=1\n`",
        b"l9`@ f=1\n`",
        b"l9`m,t=@ v=1 @\n`",
        b"l9m `f@=1,`v=1",
        b"l9m`,t=1` v=1",
        b"l8`\xff\n`",
        b"q7SELECT v FROM m WHERE `h = $a OR `true",
        b"q9SELECT `-a,`v FROM m",
        b"q6SELECT `f(a)*-b,`v FROM m",
        b"q6SELECT v FROM `m,(SELECT v FROM m),`m",
        b"q6`SHOW SERIES ON d FROM m WHERE a=b;SELECT v INTO n FROM m;`",
        b"q5DELETE WHERE a+b IN (`1,`2)",
        b"q7SELECT v FROM /^(`h@|`x)$/",
        b"q4SELECT v FROM /`h@.|`x/",
        b"q6SELECT v FROM /(?i)`\\pL[a-z]`/",
        b"j9{\"a\":[`[1],`1]}",
        b"j7{`\"@\":{\"string\":\"\\n\"},`\"a\":1}",
        b"f6q=`a&%ff=+&`",
        b"f9q=`\xff%41`",
        b"m8`--X\r\nname=\"q\"\r\n\r\n@\r\n`--X--",
        b"w9`\x0a\x00`",
        b"w9`\x0a\x15\x0a\x11\x0a\x08__name__\x12\x05@\x12\x00`",
        b"s9\x0a\x06\x0a\x01a\x12\x01b`\x12\x00`",
        b"s7`\x0a\x0a\x0a\x05@\x12\x01b\x12\x00`",
        b"v9`\x22\x00`",
        b"v9\x22\x00\x22\x08__name__`\x22\x05@\x2a\x0f\x0a\x02\x01\x02\x12\x07\x10\x80\x80\x80\x80\x80\x20\
          \x2a\x00`",
        b"v7\x22\x01a`\x2a\x0a\x0a\x02\x00\x00\x1a\x00\x22\x00\x30\x01`",
        b"x0\x0a\x04\x01\x02\x02\x05`\x12\x09\x10\x80\x80\x80\x80\x80\x20\x18\x01`\x2a\x00\x30\x01",
        b"x9\x0a\x04\x01\x03\x02\x06`\x12\x0b\x09\x02\x00\x00\x00\x00\x00\xf0\x7f\x10\x01`",
        b"x8`\x08\x02\x0a\x01\x02`\x12\x00",
        b"x9`\x0a\x02\x06\x06`\x12\x00",
        b"r9`\x1a\x00`",
        b"r6`\x1a\x06\x12\x01a\x1a\x01b`\x1a\x10\x08\x02\x12\x08__name__\x1a\x02a*",
        b"R2`\x0a\x00`\x12\x02\x01\x00",
        b"R5`\x0a\x12\x1a\x10\x12\x05@\x1a\x07\n@\\`\x10\x01",
        b"R3`\x0a\x12\x1a\x10\x08\x02\x12\x05_name\x1a\x05a|b|c`",
        b"d5{\"start\":\"\",\"stop\":\"\",\"predicate\":\"`a=b and `c=d\"}",
        b"t8\xff\xff\x01`\x00\x00\x01`",
        b"i7`a.`b;t=1 1 1",
        b"i7put m 1500000000 1` t@=1`",
        b"i6[`{\"metric\":\"m@\",\"timestamp\":1,\"value\":1,\"tags\":{\"a\":1}},`{}]",
        b"i6`\x00\x02\x00\x0a@\x00\x00\x06\x00\x0f\x00\x01\x0012345678`",
    ];
    // A line that needs most of the allowance, after lines that have filled the caches.
    let fields: Vec<_> = (0..=u16::MAX).map(|field| format!("{field:x}=1")).collect();
    let wide_line = format!("l7`@ f=1\n`m {}", fields.join(","));
    seeds.iter().map(|seed| seed.to_vec()).chain([wide_line.into_bytes()]).collect()
}
