//! Tests that both protocols and both paths convert a request to the same points.

use futures_lite::future::block_on;
use proptest::prelude::*;
use prost::encoding::{bytes, encode_varint, int64};
use tidemark_engine::data::versions::is_version_column;
use tidemark_line_protocol::{Point, Rejection, Sink, SinkAction};
use tidemark_memory::Pool;
use tidemark_model::{MARKER_FIELD, series_key};

use super::*;

const OPTIONS: Options =
    Options { validate_keys: false, non_finite: NonFinite::Store, has_exact_labels: true };
const NOW_MS: i64 = 1 << 40;

#[derive(Debug, Clone, Default)]
struct Series {
    labels: Vec<(String, String)>,
    samples: Vec<(i64, f64)>,
    has_histogram: bool,
    /// Adds the created and start timestamps of 2.0.
    has_start: bool,
    /// Gives each reference a field of its own.
    is_unpacked: bool,
    /// The positions of two fields to exchange.
    swap: Option<(usize, usize)>,
}

fn field(number: u32, content: impl Into<Vec<u8>>) -> Vec<u8> {
    let mut out = Vec::new();
    bytes::encode(number, &content.into(), &mut out);
    out
}

fn number_field(number: u32, value: i64) -> Vec<u8> {
    let mut out = Vec::new();
    int64::encode(number, &value, &mut out);
    out
}

impl Series {
    fn new(labels: &[(&str, &str)], samples: &[(i64, f64)]) -> Self {
        let labels = labels.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { labels, samples: samples.to_vec(), ..Self::default() }
    }

    fn sample_fields(&self, suffix: &[u8]) -> Vec<Vec<u8>> {
        let encode = |&(timestamp, value): &(i64, f64)| Sample { value, timestamp }.encode_to_vec();
        self.samples.iter().map(|sample| field(2, [&encode(sample), suffix].concat())).collect()
    }

    fn join(&self, mut fields: Vec<Vec<u8>>) -> Vec<u8> {
        if let (Some((a, b)), count @ 1..) = (self.swap, fields.len()) {
            fields.swap(a % count, b % count);
        }
        fields.concat()
    }

    fn v1(&self) -> Vec<u8> {
        let label = |(name, value): &(String, String)| [field(1, name.clone()), field(2, value.clone())];
        let mut fields = Vec::from_iter(self.labels.iter().map(|it| field(1, label(it).concat())));
        fields.extend(self.sample_fields(&[]));
        fields.extend(self.has_histogram.then(|| field(4, [])));
        self.join(fields)
    }

    fn v2(&self, symbols: &mut Vec<String>) -> Vec<u8> {
        let references = self.labels.iter().flat_map(|(name, value)| [name, value]).map(|text| {
            symbols.iter().position(|symbol| symbol == text).unwrap_or_else(|| {
                symbols.push(text.clone());
                symbols.len() - 1
            })
        });
        let mut fields = if self.is_unpacked {
            references.map(|reference| number_field(1, reference as i64)).collect()
        } else {
            let mut packed = Vec::new();
            references.for_each(|reference| encode_varint(reference as u64, &mut packed));
            vec![field(1, packed)]
        };
        fields.extend(self.sample_fields(&if self.has_start { number_field(3, 5) } else { Vec::new() }));
        fields.extend(self.has_histogram.then(|| field(3, [])));
        fields.push(field(5, if self.has_start { number_field(1, 1) } else { Vec::new() }));
        fields.extend(self.has_start.then(|| number_field(6, 5)));
        self.join(fields)
    }
}

#[derive(Debug, Clone)]
enum Request {
    V1(Vec<u8>),
    V2(Vec<u8>),
}

impl Request {
    fn v1(all: &[Series]) -> Self {
        Self::V1(all.iter().flat_map(|series| field(1, series.v1())).collect())
    }

    /// Puts the symbols before the series at position `symbols_at`.
    fn v2(all: &[Series], symbols_at: usize) -> Self {
        let mut symbols = vec![String::new()];
        let mut fields = Vec::from_iter(all.iter().map(|series| field(5, series.v2(&mut symbols))));
        let symbols = symbols.into_iter().flat_map(|symbol| field(4, symbol)).collect();
        fields.insert(symbols_at.min(all.len()), symbols);
        Self::V2(fields.concat())
    }

    fn bytes_mut(&mut self) -> &mut Vec<u8> {
        let (Self::V1(bytes) | Self::V2(bytes)) = self;
        bytes
    }

    fn message(&self) -> Result<WriteMessage<'_>, ApiError> {
        match self {
            Self::V1(bytes) => Ok(WriteMessage::v1(bytes)),
            Self::V2(bytes) => {
                block_on(WriteMessage::v2(bytes, 25_000_000, &mut Pool::new("test", 1 << 30).empty()))
            }
        }
    }

    /// Returns the outcome and the number of batches.
    fn convert(&self, options: Options, fast_path: Option<SeriesDecoder>) -> (Outcome, usize) {
        let (mut outcome, mut batches) = (Outcome::default(), 0);
        let write = async |points: Points| {
            batches += 1;
            outcome.lines.extend((0..points.len()).map(|at| points.line(at).escape_ascii().to_string()));
            points.step(&mut 0, &mut outcome, usize::MAX);
        };
        let result = self.message().and_then(|message| {
            let skipped = block_on(Converter::new(&message, options, fast_path, write).run())?;
            Ok(format!("{skipped:?}"))
        });
        (Outcome { result: Some(result), ..outcome }, batches)
    }
}

#[derive(Debug, Default, PartialEq)]
struct Outcome {
    lines: Vec<String>,
    /// For each line, its encoded value or the reason for its rejection.
    values: Vec<Result<Vec<u8>, String>>,
    /// What was skipped or went wrong.
    result: Option<Result<String, ApiError>>,
}

impl Sink for Outcome {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        assert_eq!(point.hash, series_key::hash(point.key));
        assert_eq!(point.layout.measurement, *series_key::measurement(point.key));
        self.values.push(Ok(point.values.to_vec()));
        SinkAction::Continue
    }

    fn reject(&mut self, _: u32, reason: &Rejection<'_>) {
        self.values.push(Err(reason.to_string()));
    }
}

fn fast() -> Option<SeriesDecoder> {
    Some(SeriesDecoder::default())
}

/// Returns series with keys of about 600 bytes.
fn pods(count: usize) -> Vec<Series> {
    let path = "/kubepods".repeat(60);
    let pod = |at: usize| {
        Series::new(&[("__name__", "up"), ("id", &path), ("pod", &at.to_string())], &[(NOW_MS, 1.0)])
    };
    (0..count).map(pod).collect()
}

#[test]
fn usual_series_takes_the_fast_path() {
    let labels = [("Zone", "a"), ("__name__", "up"), ("id", &"/kubepods".repeat(20)), ("job", "node")];
    for has_start in [false, true] {
        let all = [Series { has_start, ..Series::new(&labels, &[(NOW_MS, 0.0), (1 << 41, f64::NAN)]) }];
        for request in [Request::v1(&all), Request::v2(&all, 0)] {
            let message = request.message().unwrap();
            let series = message.take_series(&mut { message.fields }).unwrap().unwrap();
            assert!(message.decode(&mut SeriesDecoder::default(), series).is_some(), "{request:?}");
        }
    }
}

#[test]
fn usual_request_is_one_batch() {
    let all = pods(2_000);
    for request in [Request::v1(&all), Request::v2(&all, 0)] {
        let (outcome, batches) = request.convert(OPTIONS, fast());
        assert_eq!((outcome.lines.len(), batches), (2_000, 1));
    }
}

#[test]
fn samples_that_are_not_finite_are_stored_or_counted() {
    assert!(!is_version_column(MARKER_FIELD));
    let all = [Series::new(&[("__name__", "m")], &[(1, 1.0), (2, f64::NAN), (3, f64::NEG_INFINITY)])];
    let lines = ["value=1 1000000", "value=NaN 2000000", "value=-Inf 3000000"];
    let lines = lines.map(|it| format!("m,__name__=m {it}"));
    for (non_finite, stored) in [(NonFinite::Store, 3), (NonFinite::Skip, 1)] {
        let (outcome, _) = Request::v2(&all, 0).convert(Options { non_finite, ..OPTIONS }, fast());
        assert_eq!(outcome.lines, lines[..stored]);
        let skipped = Skipped { non_finite: 3 - stored as u64, ..Skipped::default() };
        assert_eq!(outcome.result, Some(Ok(format!("{skipped:?}"))));
    }
}

#[test]
fn malformed_end_of_a_long_request_prevents_every_batch() {
    let all = pods(4_000);
    let valid = Request::v2(&all, 0);
    assert!(valid.convert(OPTIONS, fast()).1 > 1);
    let check = |end: &[u8], reason: &str| {
        let mut request = valid.clone();
        request.bytes_mut().extend(end);
        let (outcome, batches) = request.convert(OPTIONS, fast());
        let error = outcome.result.unwrap().unwrap_err();
        assert!(batches == 0 && error.status == 400 && error.text.contains(reason), "{error}");
    };
    check(&field(5, field(1, [1])), "odd number");
    check(&field(5, field(1, [1, 0xff, 0x7f])), "symbol 16383");
    check(&field(5, field(1, [1, 0x80])), "invalid varint");
    check(&field(5, field(2, [0x09, 0])), "buffer underflow");
    check(&field(1, []), "the body is 1.0");
    // The symbols so far are the empty one, three names, two shared values and the pods.
    let references = [number_field(1, 1), number_field(1, 6 + all.len() as i64)].concat();
    check(&[field(4, [0xff]), field(5, references)].concat(), "UTF-8");
}

#[test]
fn expansion_is_refused_before_the_rest_is_read() {
    let series = [field(5, field(1, [0; 400])), field(5, field(1, [9]))];
    let request = Request::V2([field(4, vec![b'x'; 1 << 16]), series.concat()].concat());
    assert_eq!(request.message().err().map(|error| error.status), Some(413));
}

#[test]
fn index_of_the_symbols_is_charged() {
    let request = field(4, []).repeat(1_000);
    let check = |limit| {
        let mut memory = Pool::new("test", limit).empty();
        let message = block_on(WriteMessage::v2(&request, limit, &mut memory));
        message.map(|_| memory.bytes()).map_err(|error| error.status)
    };
    assert_eq!([check(20_000), check(19_999)], [Ok(10_000), Err(413)]);
}

fn any_series() -> impl Strategy<Value = Series> {
    let name =
        prop_oneof![20 => "[a-dA_]{1,3}", 1 => "time|__name__|__tidemark_a|", 1 => "[a,= \\\\\n\x7fé]{1,2}"];
    let value = || {
        prop_oneof![
            40 => "[!-+a-c/.]{1,40}",
            6 => "[a-f]{100,300}",
            2 => "[a,= \\\\\n\0é]{0,3}",
            1 => (8_100..8_200usize).prop_map(|length| "x".repeat(length)),
        ]
    };
    let time = prop_oneof![9 => 1i64 << 40..1 << 41, 1 => -2i64..200, 1 => any::<i64>()];
    let number = prop_oneof![Just(0.0), Just(f64::NAN), any::<u64>().prop_map(f64::from_bits)];
    let labels = (prop::collection::vec((name, value()), 0..6), prop::option::weighted(0.95, value()));
    let flags = (prop::bool::weighted(0.1), any::<bool>(), prop::bool::weighted(0.1));
    let swap = prop::option::weighted(0.1, any::<(usize, usize)>());
    (labels, prop::collection::vec((time, number), 0..4), flags, swap).prop_map(
        |((mut labels, metric), samples, (has_histogram, has_start, is_unpacked), swap)| {
            labels.extend(metric.map(|metric| (METRIC_NAME_LABEL.to_owned(), metric)));
            labels.sort();
            Series { labels, samples, has_histogram, has_start, is_unpacked, swap }
        },
    )
}

fn any_options() -> impl Strategy<Value = Options> {
    (any::<bool>(), prop_oneof![Just(NonFinite::Store), Just(NonFinite::Skip)], any::<bool>()).prop_map(
        |(validate_keys, non_finite, has_exact_labels)| Options {
            validate_keys,
            non_finite,
            has_exact_labels,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn fast_path_agrees_with_the_general_path(
        all in prop::collection::vec(any_series(), 0..5),
        change in prop::option::of(any::<(usize, u8)>()),
        options in any_options(),
    ) {
        for mut request in [Request::v1(&all), Request::v2(&all, 0)] {
            if let (Some((at, byte)), length @ 1..) = (change, request.bytes_mut().len()) {
                request.bytes_mut()[at % length] = byte;
            }
            prop_assert_eq!(request.convert(options, fast()).0, request.convert(options, None).0);
        }
    }

    #[test]
    fn both_protocols_give_the_same_points(
        mut all in prop::collection::vec(any_series(), 0..5),
        symbols_at in 0..5usize,
        options in any_options(),
    ) {
        // The same positions are different fields in the two protocols.
        all.iter_mut().for_each(|series| series.swap = None);
        let v2 = Request::v2(&all, symbols_at).convert(options, fast()).0;
        prop_assert_eq!(v2, Request::v1(&all).convert(options, fast()).0);
    }
}
