//! Tests the parser against results recorded from InfluxDB and an independent parser, and compares its fast
//! and slow paths.
//!
//! A row layout is a measurement plus the names and types of a line's fields, in order.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tidemark_model::point::take_value;
use tidemark_model::{TIME_MAX, TIME_MIN, Value, series_key};

use super::*;

const NOW: i64 = 1_600_000_000_123_456_789;

#[derive(Debug, Clone, PartialEq)]
struct OwnedPoint {
    key: Vec<u8>,
    measurement: Vec<u8>,
    fields: BTreeMap<Vec<u8>, Value>,
    timestamp: i64,
    text: Vec<u8>,
}

#[derive(Default)]
struct Collector {
    points: Vec<OwnedPoint>,
    rejections: Vec<String>,
}

impl Sink for Collector {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        let mut values = point.values;
        let fields = point
            .layout
            .fields
            .iter()
            .map(|(field_type, name)| {
                (name.clone(), take_value(&mut values, *field_type).expect("the field has no valid value"))
            })
            .collect();
        self.points.push(OwnedPoint {
            key: point.key.to_vec(),
            measurement: point.layout.measurement.clone(),
            fields,
            timestamp: point.timestamp,
            text: point.text.to_vec(),
        });
        SinkAction::Continue
    }

    fn reject(&mut self, _line: u32, reason: &Rejection<'_>) {
        self.rejections.push(reason.to_string());
    }
}

fn options(precision: &str) -> Options {
    Options {
        precision: Precision::from_token(precision).expect("unknown precision"),
        now: NOW,
        unsigned: false,
        validate_keys: false,
    }
}

fn parse_with(body: &[u8], options: Options) -> (Collector, Option<String>) {
    let mut parser = Parser::new(options, Scratch::default());
    let mut sink = Collector::default();
    while parser.step(body, &mut sink, 1 << 20) != Step::Done {}
    (sink, parser.into_errors().0)
}

fn parse(body: &str) -> (Collector, Option<String>) {
    parse_with(body.as_bytes(), options(""))
}

/// The inputs come from InfluxDB's own parser tests.
#[test]
#[ignore = "needs the conformance data: scripts/checks/conformance"]
fn recorded_inputs_match_influxdb() {
    let dir = std::env::var("TIDEMARK_CONFORMANCE")
        .expect("TIDEMARK_CONFORMANCE must be set to the data directory");
    let text = std::fs::read_to_string(format!("{dir}/line_protocol.json"))
        .expect("failed to read line_protocol.json");
    let cases: Vec<serde_json::Value> =
        serde_json::from_str(&text).expect("failed to parse the conformance data");
    assert!(cases.len() > 100);
    for case in &cases {
        let id = case["id"].as_str().expect("the case has no id");
        let input = case["input"].as_str().expect("the case has no input").as_bytes();
        let precision = case.get("precision").and_then(|p| p.as_str()).unwrap_or_default();
        let (sink, errors) = parse_with(input, options(precision));
        assert_eq!(errors.as_deref(), case["error"].as_str(), "{id}");
        let expected = case["points"].as_array().expect("the case has no points");
        assert_eq!(sink.points.len(), expected.len(), "{id}: points");
        for (actual, expected_point) in sink.points.iter().zip(expected) {
            check_recorded(id, precision, actual, expected_point);
        }
    }
}

fn check_recorded(id: &str, precision: &str, actual: &OwnedPoint, expected_point: &serde_json::Value) {
    let text = |value: &serde_json::Value| {
        value.as_str().expect("the JSON value is not a string").as_bytes().to_vec()
    };
    assert_eq!(actual.measurement, text(&expected_point["measurement"]), "{id}: measurement");
    let tags: BTreeMap<_, _> =
        series_key::tags(&actual.key).map(|(key, value)| (key.into_owned(), value.into_owned())).collect();
    let expected_tags: BTreeMap<_, _> = expected_point["tags"]
        .as_object()
        .expect("the point has no tags")
        .iter()
        .map(|(key, value)| (key.as_bytes().to_vec(), text(value)))
        .collect();
    assert_eq!(tags, expected_tags, "{id}: tags");
    let expected_fields = expected_point["fields"].as_object().expect("the point has no fields");
    assert_eq!(actual.fields.len(), expected_fields.len(), "{id}: fields");
    for (name, expected) in expected_fields {
        let value = &actual.fields[name.as_bytes()];
        let expected_text = expected["value"].as_str().expect("the field has no valid value");
        assert_eq!(
            value.field_type().name(),
            expected["type"].as_str().expect("the field has no type"),
            "{id}: type of {name}"
        );
        let is_equal = match value {
            Value::Float(value) => expected_text.parse::<f64>().is_ok_and(|expected| expected == *value),
            Value::Integer(value) => expected_text == value.to_string(),
            Value::Unsigned(value) => expected_text == value.to_string(),
            Value::Boolean(value) => expected_text == value.to_string(),
            Value::String(value) => expected_text.as_bytes() == value,
        };
        assert!(is_equal, "{id}: {name} is {value:?}, not {expected_text}");
    }
    let default = Precision::from_token(precision).expect("unknown precision").truncate(NOW);
    assert_eq!(actual.timestamp, expected_point["time"].as_i64().unwrap_or(default), "{id}: time");
    // The canonical text (sorted tags, nanosecond timestamp) must parse to the same point.
    let canonical = text(&expected_point["canonical"]);
    let (reparsed, errors) = parse_with(&canonical, options(""));
    assert_eq!(errors, None, "{id}: canonical");
    assert_eq!(reparsed.points[0].key, actual.key, "{id}: canonical key");
    assert_eq!(reparsed.points[0].fields, actual.fields, "{id}: canonical fields");
    if !canonical.contains(&b'\\') {
        assert!(canonical.starts_with(&actual.key), "{id}: canonical key");
    }
}

fn check_error(line: &str, reason: &str) {
    let (sink, errors) = parse(line);
    assert_eq!(errors.as_deref(), Some(format!("unable to parse '{line}': {reason}").as_str()));
    assert!(sink.points.is_empty(), "{line}");
}

/// Clients match on these messages.
#[test]
fn error_messages_match_influxdb() {
    check_error(",t=1 v=1", "missing measurement");
    check_error("m", "missing fields");
    check_error("m,t=1", "missing fields");
    check_error("m ", "missing fields");
    check_error("m,t v=1", "missing tag value");
    check_error("m,t= v=1", "missing tag value");
    check_error("m,=1 v=1", "missing tag key");
    check_error("m, v=1", "missing tag key");
    check_error("m,a=b=c v=1", "invalid tag format");
    check_error("m,b=1,a=2,b=3 v=1", "duplicate tags");
    check_error("m v", "invalid field format");
    check_error("m v=1,", "invalid field format");
    check_error("m v=", "missing field value");
    check_error("m =1", "missing field key");
    check_error("m v=1,=2", "missing field key");
    check_error("m v=1x", "invalid number");
    check_error("m v=-", "invalid number");
    check_error("m v=1.1.1", "invalid number");
    check_error("m v=1i2", "invalid number");
    check_error("m v=1e5i", "invalid number");
    check_error("m v=NaN", "invalid number");
    check_error("m v=1u", "invalid number");
    check_error("m v=1e", "invalid float");
    check_error("m v=1e400", "invalid float");
    check_error("m v=tru", "invalid boolean");
    check_error("m v=inf", "invalid boolean");
    check_error("m v=\"a", "unbalanced quotes");
    check_error("m v=1 x", "bad timestamp");
    check_error("m v=1 1.5", "bad timestamp");
    check_error("m v=1 1 1", "point is invalid");
    check_error("m v=1 -", "strconv.ParseInt: parsing \"-\": invalid syntax");
    check_error(
        "m v=1 99999999999999999999",
        "strconv.ParseInt: parsing \"99999999999999999999\": value out of range",
    );
    check_error(
        "m v=9223372036854775808i",
        "unable to parse integer 9223372036854775808: \
         strconv.ParseInt: parsing \"9223372036854775808\": value out of range",
    );
    check_error("m v=1 9223372036854775807", "time outside range -9223372036854775806 - 9223372036854775806");
    check_error(r"m a\\=1", r"invalid value: field-key=a\\=1");
}

#[test]
fn overlong_key_is_rejected_with_its_size() {
    let tag = "x".repeat(65_530);
    let (_, errors) = parse(&format!("m,t={tag} v=1"));
    let errors = errors.expect("the line was accepted");
    assert!(
        errors.ends_with("': max key length exceeded: 65539 > 65535"),
        "{}",
        &errors[errors.len() - 60..]
    );
    let tag = "x".repeat(70_000);
    let (_, errors) = parse(&format!("m,t={tag} v=1"));
    assert!(errors.expect("the line was accepted").ends_with("': max key length exceeded: 70004 > 65535"));
}

#[test]
fn unsigned_integers_parse_when_enabled() {
    let enabled = Options { unsigned: true, ..options("") };
    let (sink, errors) = parse_with(b"m v=18446744073709551615u,w=0u", enabled);
    assert_eq!(errors, None);
    assert_eq!(sink.points[0].fields[b"v".as_slice()], Value::Unsigned(u64::MAX));
    let (_, errors) = parse_with(b"m v=18446744073709551616u", enabled);
    assert_eq!(
        errors.as_deref(),
        Some(
            "unable to parse 'm v=18446744073709551616u': unable to parse unsigned 18446744073709551616: \
             strconv.ParseUint: parsing \"18446744073709551616\": value out of range"
        )
    );
    for bad in ["m v=-1u", "m v=1.0u", "m v=1u1", "m v=1e1u"] {
        assert!(
            parse_with(bad.as_bytes(), enabled).1.expect("the line was accepted").ends_with("invalid number"),
            "{bad}"
        );
    }
}

#[test]
fn valid_lines_are_accepted_despite_invalid_ones() {
    let (sink, errors) = parse("m v=1 1\nm v=\nm v=2 2\nbad\n");
    assert_eq!(sink.points.len(), 2);
    assert_eq!(
        errors.as_deref(),
        Some("unable to parse 'm v=': missing field value\nunable to parse 'bad': missing fields")
    );
}

#[test]
fn blank_lines_comments_and_carriage_returns_are_skipped() {
    let (sink, errors) = parse("\n \t\n# m v=1\n  # also\nm v=1 1\r\n  m v=2 2\n\nm v=3 \r\n");
    assert_eq!(errors, None);
    assert_eq!(sink.points.iter().map(|p| p.timestamp).collect::<Vec<_>>(), [1, 2, NOW]);
}

#[test]
fn crlf_and_bom_do_not_change_the_points() {
    let clean = "power,meter=a watts=412i 1\n\ndoor state=\"open\"\nlog s=\"two\r\nlines\" 2\nm v=t 3";
    let (expected, _) = parse(clean);
    assert_eq!(expected.points[2].fields[b"s".as_slice()], Value::String(b"two\r\nlines".to_vec()));
    let windows = clean.replace("two\r\n", "two\n").replace('\n', "\r\n");
    for body in [
        format!("\u{feff}{clean}"),
        windows.clone(),
        format!("\u{feff}{windows}\r"),
        clean.replace("\n\n", "\r\r\n"),
    ] {
        let (sink, errors) = parse(&body);
        assert_eq!(errors, None, "{body:?}");
        let summarize = |sink: &Collector| {
            let points = sink.points.iter();
            points
                .map(|point| (point.key.clone(), point.timestamp, format!("{:?}", point.fields)))
                .collect::<Vec<_>>()
        };
        assert_eq!(summarize(&sink), summarize(&expected), "{body:?}");
    }
}

#[test]
fn bom_is_skipped_at_the_start_of_any_line() {
    let body = "m v=1 1\n\u{feff}m v=2 2\n\u{feff}# note\n\u{feff}\n\u{feff}\u{feff} m,t=a v=3 3\n\
                \u{feff}m v=4 4\nｍ v=5 5\nm s=\"a\n\u{feff}b\" 6\n\u{feff}";
    let (sink, errors) = parse(body);
    assert_eq!(errors, None);
    let keys: Vec<_> = sink.points.iter().map(|point| String::from_utf8_lossy(point.key.as_ref())).collect();
    assert_eq!(keys, ["m", "m", "m,t=a", "m", "ｍ", "m"]);
    assert_eq!(sink.points[5].fields[b"s".as_slice()], Value::String("a\n\u{feff}b".into()));
    fuzz(body.as_bytes());
}

#[test]
fn non_utf8_key_is_accepted_and_reported() {
    let read = |body: &[u8]| {
        let mut parser = Parser::new(options(""), Scratch::default());
        parser.step(body, &mut Collector::default(), usize::MAX);
        let (errors, mut scratch) = parser.into_errors();
        assert_eq!(errors, None);
        (scratch.take_non_utf8_key(), scratch.take_non_utf8_key())
    };
    assert_eq!(read("m,t=Zürich v=1\n".as_bytes()), (None, None));
    assert_eq!(read(b"m,t=Z\xfcrich v=1\nm,t=b v=1\n"), (Some("m,t=Z\u{fffd}rich".to_owned()), None));
}

#[test]
fn utf16_body_is_rejected_with_one_error() {
    for order in [u16::to_le_bytes, u16::to_be_bytes] {
        for text in ["m v=1 1\nm v=2 2\n", "\u{feff}m v=1 1\n"] {
            let body: Vec<u8> = text.encode_utf16().flat_map(order).collect();
            let (sink, errors) = parse_with(&body, options(""));
            assert!(sink.points.is_empty());
            assert!(errors.is_some_and(
                |errors| errors.starts_with("the text is UTF-16") && errors.lines().count() == 1
            ));
        }
    }
}

#[test]
fn quoted_or_escaped_newline_does_not_end_a_line() {
    let (sink, errors) = parse("m s=\"a\nb\" 1\nm v=1 2");
    assert_eq!(errors, None);
    assert_eq!(sink.points[0].fields[b"s".as_slice()], Value::String(b"a\nb".to_vec()));
    assert_eq!(sink.points.len(), 2);
    let (_, errors) = parse("m v=1 1\\\nm v=2 2");
    assert_eq!(errors.as_deref(), Some("unable to parse 'm v=1 1\\\nm v=2 2': bad timestamp"));
}

#[test]
fn time_tag_or_sole_time_field_is_rejected() {
    let (sink, errors) = parse("m,time=1 v=1\nm time=1\nm time=1,v=2 5\nm v=1,time=2i 6");
    assert_eq!(errors, None);
    assert_eq!(
        sink.rejections,
        [
            "invalid tag key: input tag \"time\" on measurement \"m\" is invalid",
            "invalid field name: input field \"time\" on measurement \"m\" is invalid"
        ]
    );
    assert_eq!(sink.points.iter().map(|p| p.fields.len()).collect::<Vec<_>>(), [1, 1]);
}

#[test]
fn last_duplicate_field_wins_regardless_of_type() {
    for filler_count in [0, 40] {
        let filler: String = (0..filler_count).map(|at| format!("f{at}=1,")).collect();
        let (sink, errors) = parse(&format!("m {filler}a=1,b=2,a=\"x\" 1"));
        assert_eq!(errors, None);
        assert_eq!(sink.points[0].fields.len(), filler_count + 2);
        assert_eq!(sink.points[0].fields[b"a".as_slice()], Value::String(b"x".to_vec()));
    }
}

#[test]
fn equivalent_raw_keys_share_a_canonical_key() {
    let (sink, _) =
        parse("m,b=1,a=2 v=1\nm,a=2,b=1 v=1\nc\\=x,a=1 v=1\nc=x,a=1 v=1\nm,a==1 v=1\nm,a=\\=1 v=1");
    let keys: Vec<_> = sink.points.iter().map(|p| String::from_utf8_lossy(&p.key).into_owned()).collect();
    assert_eq!(keys, ["m,a=2,b=1", "m,a=2,b=1", "c=x,a=1", "c=x,a=1", r"m,a=\=1", r"m,a=\=1"]);
}

#[test]
fn wide_line_is_split_into_rows() {
    let fields: Vec<_> = (0..ROW_FIELDS_MAX + 5).map(|at| format!("f{at}={at}i")).collect();
    let (sink, errors) = parse(&format!("m {} 9", fields.join(",")));
    assert_eq!(errors, None);
    assert_eq!(sink.points.iter().map(|p| p.fields.len()).collect::<Vec<_>>(), [ROW_FIELDS_MAX, 5]);
    assert!(sink.points.iter().all(|p| p.timestamp == 9));
}

#[test]
fn validate_keys_rejects_unprintable_keys() {
    let enabled = Options { validate_keys: true, ..options("") };
    let (sink, _) = parse_with(b"m,a=\x01 v=1\nm,a=\xff v=1\nm,a=\xc3\xa9 v=1", enabled);
    assert_eq!(sink.points.len(), 1);
    assert_eq!(sink.rejections.len(), 2);
    assert_eq!(sink.rejections[0], "key contains invalid unicode: \"m,a=\u{1}\"");
    let (sink, _) = parse_with(b"m,a=\x01 v=1\nm,a=\xff v=1", options(""));
    assert_eq!(sink.points.len(), 2);
}

#[test]
fn error_text_size_is_bounded() {
    let body = "bad\n".repeat(200_000);
    let (_, errors) = parse(&body);
    assert!(errors.expect("the lines were accepted").len() < 2 << 20);
}

/// Each point must be delivered exactly once.
#[test]
fn paused_line_is_offered_again() {
    struct PausingSink(Vec<i64>, bool);
    impl Sink for PausingSink {
        fn point(&mut self, point: &Point<'_>) -> SinkAction {
            self.1 = !self.1;
            if self.1 {
                return SinkAction::Pause;
            }
            self.0.push(point.timestamp);
            SinkAction::Continue
        }
        fn reject(&mut self, _line: u32, _reason: &Rejection<'_>) {}
    }
    let body: String = (0..20).map(|at| format!("m,t=a value=1i,other=2 {at}\n")).collect();
    let mut parser = Parser::new(options(""), Scratch::default());
    let mut sink = PausingSink(Vec::new(), false);
    let mut pauses = 0;
    loop {
        match parser.step(body.as_bytes(), &mut sink, usize::MAX) {
            Step::Paused => pauses += 1,
            Step::More => {}
            Step::Done => break,
        }
    }
    assert_eq!(sink.0, (0..20).collect::<Vec<_>>());
    assert_eq!(pauses, 20);
}

/// Generates bodies dense in special characters, to exercise interactions between the syntax rules.
fn any_body() -> impl Strategy<Value = Vec<u8>> {
    let fragment = prop::sample::select(vec![
        "m",
        "cpu,host=a",
        "cpu,host=b,region=x",
        "cpu,region=x,host=b",
        " ",
        " ",
        ",",
        "=",
        "\n",
        "\n",
        "\\",
        "\"",
        "v=1",
        "v=1i",
        "value=12.5",
        "s=\"x y\"",
        "a=t",
        "time=1",
        " 1500000000000000000",
        "1",
        "i",
        "u",
        "-",
        ".",
        "e5",
        "\t",
        "\0",
        "\r",
        "\r\n",
        "\u{feff}",
        "#",
        "é",
        "\"a\\\"b\"",
        "m v=1 1\n",
        "cpu,host=a usage=1i,idle=99i 1500000000000000000\n",
        "cpu,host=b usage=-12345678901i,idle=0i 1500000000000000001\n",
    ]);
    prop::collection::vec(fragment, 0..40).prop_map(|fragments| fragments.concat().into_bytes())
}

/// Generates bodies like those from monitoring agents, with repeated row layouts and values of all lengths.
fn typical_body() -> impl Strategy<Value = Vec<u8>> {
    let number = prop_oneof![
        any::<i64>().prop_map(|n| format!("{n}i")),
        (-200i64..200).prop_map(|n| format!("{n}i")),
        (0u32..64, any::<u64>()).prop_map(|(shift, n)| format!("{}i", (n >> shift) as i64)),
        any::<f64>().prop_filter("finite", |f| f.is_finite()).prop_map(|f| format!("{f}")),
        (-10_000i64..10_000).prop_map(|n| format!("{}", n as f64 / 100.0)),
        any::<f64>().prop_filter("finite", |f| f.is_finite()).prop_map(|f| format!("{f:e}")),
        any::<bool>().prop_map(|b| format!("{b}")),
        "[a-z ,=]{0,20}".prop_map(|s| format!("\"{s}\"")),
    ];
    let line =
        (0u8..3, 0u8..4, prop::collection::vec(number, 1..5), prop_oneof![any::<i64>(), 0i64..1_000_000])
            .prop_map(|(measurement, host, values, timestamp)| {
                let fields: Vec<_> = values
                    .iter()
                    .enumerate()
                    .map(|(at, value)| format!("a_rather_long_field_{at}={value}"))
                    .collect();
                let tags = match host % 3 {
                    0 => format!("region=eu,host=h{host}"),
                    1 => format!("region=eu,host=h{host},az=b"),
                    _ => format!("host=h{host},region=eu"),
                };
                format!("measurement{measurement},{tags} {} {timestamp}\n", fields.join(","))
            });
    prop::collection::vec(line, 1..60).prop_map(|lines| lines.concat().into_bytes())
}

proptest! {
    #[test]
    fn fast_and_slow_paths_agree_on_unusual_bodies(body in any_body()) {
        fuzz(&body);
    }

    #[test]
    fn fast_and_slow_paths_agree_on_typical_bodies(body in typical_body()) {
        fuzz(&body);
    }

    /// Corrupts a few bytes of a typical body.
    #[test]
    fn fast_and_slow_paths_agree_on_corrupted_bodies(
        body in typical_body(),
        mutations in prop::collection::vec(
            (any::<prop::sample::Index>(), prop::sample::select(b" ,=\\\"\n\r\t\0i.-e9tu#m".to_vec())),
            1..6,
        ),
    ) {
        let mut body = body.repeat(2);
        for (at, byte) in &mutations {
            let at = at.index(body.len());
            body[at] = *byte;
        }
        fuzz(&body);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(body in prop::collection::vec(any::<u8>(), 0..300)) {
        fuzz(&body);
    }

    #[test]
    fn formatted_points_round_trip(
        measurement in "[a-z,= ]{1,8}", key in "[a-z,= ]{1,6}", tag in "[a-z,= ]{1,6}",
        field in "[a-z,= ]{1,6}", float in any::<f64>(), integer: i64, boolean: bool, text in ".{0,12}",
        timestamp in TIME_MIN..=TIME_MAX,
    ) {
        prop_assume!(float.is_finite() && field != "i" && field != "b" && field != "s" && field != "time");
        prop_assume!(key != "time");
        let series =
            series_key::SeriesKey::build(measurement.as_bytes(), &[(key.as_bytes(), tag.as_bytes())]);
        let values = [
            (field.as_bytes(), Value::Float(float)),
            (b"i".as_slice(), Value::Integer(integer)),
            (b"b".as_slice(), Value::Boolean(boolean)),
            (b"s".as_slice(), Value::String(text.into_bytes())),
        ];
        let mut line = Vec::new();
        format::put_point(&mut line, &series.0, values.iter().map(|(name, value)| (*name, value)), timestamp);
        // Leading spaces in names must be escaped, or the parser would skip them.
        let (sink, errors) = parse_with(&line, options(""));
        prop_assert_eq!(errors, None);
        let actual = &sink.points[0];
        prop_assert_eq!(&actual.key, &series.0);
        prop_assert_eq!(actual.timestamp, timestamp);
        for (name, value) in &values {
            prop_assert_eq!(&actual.fields[*name], value);
        }
    }

    /// The `influxdb_line_protocol` crate is stricter, so only bodies that it accepts are compared.
    #[test]
    fn independent_parser_agrees_on_unescaped_lines(body in typical_body()) {
        let text = String::from_utf8(body.clone()).expect("the text is not UTF-8");
        let theirs: Result<Vec<_>, _> = influxdb_line_protocol::parse_lines(&text).collect();
        let Ok(theirs) = theirs else { return Ok(()) };
        let (ours, errors) = parse_with(&body, options(""));
        if errors.is_some() {
            return Ok(()); // A timestamp is just outside the valid range.
        }
        prop_assert_eq!(theirs.len(), ours.points.len());
        for (theirs, ours) in theirs.iter().zip(&ours.points) {
            prop_assert_eq!(theirs.series.measurement.as_str().as_bytes(), ours.measurement.as_slice());
            prop_assert_eq!(theirs.timestamp, Some(ours.timestamp));
            prop_assert_eq!(theirs.field_set.len(), ours.fields.len());
            for (name, value) in &theirs.field_set {
                use influxdb_line_protocol::FieldValue;
                let expected = match value {
                    FieldValue::I64(value) => Value::Integer(*value),
                    FieldValue::U64(value) => Value::Unsigned(*value),
                    FieldValue::F64(value) => Value::Float(*value),
                    FieldValue::String(value) => Value::String(value.as_str().as_bytes().to_vec()),
                    FieldValue::Boolean(value) => Value::Boolean(*value),
                };
                prop_assert_eq!(&ours.fields[name.as_str().as_bytes()], &expected);
            }
        }
    }
}

/// The tests that compare the two paths are meaningful only if the fast path is actually used.
#[test]
fn typical_lines_take_the_fast_path() {
    let check = |line: &dyn Fn(usize) -> String, slow_lines_max: u64| {
        let body: String = (0..1_000).map(line).collect();
        let mut parser = Parser::new(options(""), Scratch::default());
        assert_eq!(parser.step(body.as_bytes(), &mut Collector::default(), usize::MAX), Step::Done);
        assert!(
            parser.lines_fast() >= 1_000 - slow_lines_max,
            "only {} lines took the fast path; sample line: {}",
            parser.lines_fast(),
            line(7)
        );
    };
    // The first line of each row layout and the last lines of the body take the slow path.
    check(&|at| format!("cpu,host=h{},region=eu user={}i,system=-{at}i {at}\n", at % 10, at % 100), 4);
    check(
        &|at| {
            format!("cpu,host=h{at},region=eu usage_of_something={}.25,b={at}i {}\n", at, at * 1_000_000_000)
        },
        4,
    );
    check(&|at| format!("cpu,host=h{at},region=eu,zone=a,also=b,host2=c user={at}i {at}\n"), 4);
    check(&|at| format!("log,host=h{} message=\"line {at}, a=b\",ok=true,level=3i\n", at % 3), 4);
    // Alternating measurements, then alternating fields within one series.
    check(&|at| format!("m{},host=a f{}={at}i,other=1i {at}\n", at % 5, at % 5), 30);
    check(&|at| format!("m,host=a f{}={at}i,other=1i {at}\n", at % 2), 10);
    // Escaped tags take the fast path once their key is cached.
    check(&|at| format!("disk,path=C:\\ drive\\,{} used={at}i,free=1i {at}\n", at % 4), 20);
}

/// A cache that fills up without hits is disabled, and is enabled again when series repeat.
#[test]
fn series_cache_is_disabled_until_series_repeat() {
    let body = |start: usize, count: usize| -> String {
        let line = |at: usize| format!("cpu,region=eu,host=h{at} user={at}i,idle=2.5 {at}\n");
        (start..start + count).map(line).collect()
    };
    let mut scratch = Scratch::default();
    let read = |body: &str, scratch: Scratch| {
        let mut parser = Parser::new(options(""), scratch);
        let mut sink = SeriesIdSink::default();
        assert_eq!(parser.step(body.as_bytes(), &mut sink, usize::MAX), Step::Done);
        let fast_lines = parser.lines_fast();
        (sink.0, fast_lines, parser.into_errors().1)
    };
    let mut uncached_bodies = 0;
    for at in 0..40 {
        let (series_ids, fast_lines, reused) = read(&body(at * 10_000, 10_000), scratch);
        scratch = reused;
        assert!(fast_lines >= 9_990, "only {fast_lines} lines took the fast path");
        uncached_bodies +=
            usize::from(series_ids.iter().filter(|id| **id == UNCACHED_SERIES).count() > 9_000);
    }
    assert!((34..40).contains(&uncached_bodies), "{uncached_bodies} of 40 bodies were uncached");
    for (repeated, backslash) in [("one", ""), ("another", "\\ ")] {
        let mut cached_bodies = 0;
        for _ in 0..16 {
            let body = body(0, 5_000).replace("region=eu", &format!("region={repeated}{backslash}"));
            let (series_ids, fast_lines, reused) = read(&body, scratch);
            scratch = reused;
            cached_bodies += usize::from(fast_lines >= 4_990 && !series_ids.contains(&UNCACHED_SERIES));
        }
        assert!(cached_bodies >= 8, "{cached_bodies} of 16 bodies were cached for {repeated}");
        scratch.cache.disable_series_cache();
    }
}

/// Records the series ID of each point.
#[derive(Default)]
struct SeriesIdSink(Vec<u32>);

impl Sink for SeriesIdSink {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        self.0.push(point.series);
        SinkAction::Continue
    }

    fn reject(&mut self, _line: u32, _reason: &Rejection<'_>) {}
}

#[test]
fn complete_line_requires_a_definite_line_end() {
    assert_eq!(find_complete_line_end(b"m v=1"), None);
    assert_eq!(find_complete_line_end(b"m v=1\nm"), Some(5));
    assert_eq!(find_complete_line_end(b"\n"), Some(0));
    assert_eq!(find_complete_line_end(b"m s=\"a\nb"), None);
    assert_eq!(find_complete_line_end(b"m s=\"a\nb\"\n"), Some(9));
    assert_eq!(find_complete_line_end(b"m v=1\\\n"), None, "the newline is escaped if more bytes follow");
    assert_eq!(find_complete_line_end(b"m,t=\"a v=1\n"), Some(10), "a quote in a tag is literal");
}

#[test]
fn type_suffix_matches_line_protocol() {
    for (value, expected) in [(Value::Integer(1), "1i"), (Value::Float(1.5), "1.5")] {
        let mut out = Vec::new();
        format::put_value(&mut out, &value);
        assert_eq!(out, expected.as_bytes());
    }
}
