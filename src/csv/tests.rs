use std::io::{BufRead, Cursor};
use std::path::{Path, PathBuf};

use chrono::{DateTime, NaiveDateTime};
use proptest::prelude::*;
use tidemark_line_protocol::Precision;
use tidemark_line_protocol::format::put_string;
use tidemark_model::{FieldType, spreadsheet};

use crate::records::{Dialect, REJECTS_HEADING, Records, escape_for_rejects};
use crate::{Converter, Error, Flags, Options, Outcome, Plan, Schema, duplicates};

/// Parses flags whose values have no ` -`. `''` is an empty value.
fn options(text: &str) -> Result<Options, Error> {
    let (text, mut flags) = (format!(" {text}"), Flags::default());
    for flag in text.split(" -").skip(1) {
        let (name, value) = flag.split_once(' ').unwrap_or((flag, ""));
        let value = value.trim().trim_matches('\'');
        match name {
            "m" | "measurement" => flags.measurement = value,
            "tags" => flags.tags = Some(value),
            "time" => flags.time = value,
            "time-format" => flags.time_format = value,
            "precision" => flags.precision = Precision::from_token(value),
            "zone" => flags.zone = value,
            "skip" => flags.skip = value.parse().ok(),
            "decimal-comma" => flags.decimal_comma = true,
            "decimal-point" => flags.decimal_point = true,
            "types" => flags.types = value,
            "keep-last" => flags.keep_last = true,
            _ => assert!(["path", "database"].contains(&name), "{name}"),
        }
    }
    Options::parse(&flags)
}

fn open(text: &[u8]) -> Box<dyn BufRead> {
    Box::new(Cursor::new(text.to_vec()))
}

/// The server has the measurement `old`.
fn plan(text: &[u8], flags: &str) -> Result<Plan, Error> {
    let fields = [
        ("n", FieldType::Integer),
        ("s", FieldType::String),
        ("two", FieldType::Float),
        ("two", FieldType::Integer),
    ];
    let old =
        Schema { tags: vec!["id".into()], fields: fields.map(|(name, it)| (name.to_owned(), it)).into() };
    let mut catalog = |name: &str| Ok(if name == "old" { old.clone() } else { Schema::default() });
    crate::check(&mut || Ok(open(text)), &options(flags)?, &mut catalog)
}

/// Returns the points with readable times and the bad rows, or the causes of a refusal.
fn import(text: &[u8], flags: &str) -> Result<Vec<String>, Vec<String>> {
    let plan = match plan(text, flags) {
        Err(Error::Refused(causes)) => return Err(causes),
        plan => plan.unwrap(),
    };
    let (mut converter, mut rows) = (Converter::new(&plan, open(text)), Vec::new());
    while let Some(row) = converter.next().unwrap() {
        match row.outcome {
            Outcome::Point { line, time } => {
                let point = str::from_utf8(line).unwrap().strip_suffix(&format!(" {time}")).unwrap();
                rows.push(format!("{point} {}", DateTime::from_timestamp_nanos(time).format("%FT%T%.f")));
            }
            Outcome::Bad(bad) => rows.push(bad.to_string()),
            Outcome::Empty => {}
        }
    }
    Ok(rows)
}

/// In the text and the rows, `@` is a day. A row matches if it starts with the expected text.
#[track_caller]
fn check(text: &str, flags: &str, expected: &[&str]) {
    let rows = import(text.replace('@', "2024-01-25T00:00:00Z").as_bytes(), flags).unwrap();
    let expected = Vec::from_iter(expected.iter().map(|row| row.replace('@', "2024-01-25T00:00:00")));
    let matches = rows.iter().zip(&expected).all(|(row, start)| row.starts_with(start));
    assert!(matches && rows.len() == expected.len(), "{rows:#?} is not {expected:#?}");
}

/// Checks that the refusal has one cause for each expected text.
#[track_caller]
fn refused(text: &str, flags: &str, expected: &[&str]) {
    let causes = import(text.replace('@', "2024-01-25T00:00:00Z").as_bytes(), flags).unwrap_err();
    let matches = expected.iter().all(|part| causes.iter().any(|it| it.contains(part)));
    assert!(matches && causes.len() == expected.len(), "{causes:#?} is not {expected:#?}");
}

fn mapping(text: &str, flags: &str) -> String {
    plan(text.replace('@', "2024-01-25T00:00:00Z").as_bytes(), flags).unwrap().mapping().join("\n")
}

/// Checks that the file is accepted with one warning for each expected text.
#[track_caller]
fn warned(text: &str, flags: &str, expected: &[&str]) {
    let warnings = plan(text.replace('@', "2024-01-25T00:00:00Z").as_bytes(), flags).unwrap().warnings;
    let matches = expected.iter().all(|part| warnings.iter().any(|it| it.contains(part)));
    assert!(matches && warnings.len() == expected.len(), "{warnings:#?} is not {expected:#?}");
}

#[test]
fn records_are_split_by_the_files_own_rules() {
    check("time;a,b\n@;1", "-m m", &[r"m a\,b=1 @"]);
    check("sep=:\r\ntime:v\r\n1706140800:1\r\n", "-m m", &["m v=1 @"]);
    check(
        "time,s\r\n@,\"a\r\n\"\"b\"\"\"\r\n@,1,2",
        "-m m -tags ''",
        &["m s=\"a\n\\\"b\\\"\" @", "line 4: the h"],
    );
    check("time,s\n@,\"a\r\nb\"\n", "-m m -tags ''", &["m s=\"a\r\nb\" @"]);
    check("time,s,v\n@,5\" disk,1\n", "-m m -tags s", &["m,s=5\"\\ disk v=1 @"]);
    check(
        "time,v,\n\n,,\n@,1,,\ntime,v,\n@\ntotal,1",
        "-m m",
        &["m v=1 @", "line 6: ", "line 7, column \"time\""],
    );
    check("#,time,v\n#1,@,1", "-m m -types #=ignore", &["m v=1 @"]);
    check("", "", &[]);
    refused("time,s\n@,\"a\n@,b\n", "-m m", &["line 2 has a quote that is not closed"]);
    refused("time,s\n@,\"a\n@,\"b\n", "-m m", &["line 2 has a stray quote"]);
    refused("time,v,v\n@,1,2", "-m m", &["two columns"]);
    refused("@,1\n@,2", "-m m", &["not a header"]);
    refused("time,v\n@,1", "-m m -tags host", &["no column \"host\""]);
}

#[test]
fn encoding_is_detected_or_refused() {
    let import = |rows: &[u8]| import(&[b"time,t,v\n", rows].concat(), "-m m -tags t");
    assert_eq!(import(b"1706140800,Z\xfcrich \x80,1").unwrap(), [r"m,t=Zürich\ € v=1 2024-01-25T00:00:00"]);
    assert!(import(b"1706140800,\xfc,1\n1706140800,\xc3\xbc,1").unwrap_err()[0].contains("mixes"));
    assert!(import(b"1706140800,\xcc\xee\xf1\xea\xe2\xe0,1").unwrap_err()[0].contains("iconv"));
}

#[test]
fn one_refusal_names_every_missing_flag() {
    let text = "Water;19.09.24;\n;;\nDay;Clock;v;room\n29.10.22;11:39;381,000;a\n";
    let needs =
        ["-skip 2", "-time Day,Clock", "-measurement", "-zone", "%d.%m.%y", "-tags room", "-decimal-comma"];
    refused(text, "", &needs);
    let flags = "-skip 2 -time Day,Clock -m m -zone +02:00 -time-format %d.%m.%y -tags room -decimal-comma";
    check(text, flags, &["m,room=a v=381.000 2022-10-29T09:39:00"]);
}

#[test]
fn times_are_read_in_the_one_format_that_fits() {
    let time = |cell: &str, flags: &str, expected: &str| {
        check(
            &format!("time;v\n{cell};1"),
            &format!("-m m -zone UTC {flags}"),
            &[&format!("m v=1 {expected}")],
        );
    };
    time("2024-01-25 01:02:03.000000004+01:00", "", "2024-01-25T00:02:03.000000004");
    time("2024/01/25 1:02 +0100", "", "2024-01-25T00:02:00");
    time("1/25/2024 12:30 AM", "", "2024-01-25T00:30:00");
    time("Jan 25, 2024, 1:30:05 PM", "", "2024-01-25T13:30:05");
    time("25.01.2024", "", "@");
    time("1706140800.000000001", "", "@.000000001");
    time("1706140800001", "", "@.001");
    time("-1.5", "-precision s", "1969-12-31T23:59:58.500");
    time("20240125", "-time-format %Y%m%d", "@");
    time("25.01.24 01:00:00.5+01:00", "-time-format %d.%m.%y %H:%M:%S.%f", "@.500");
    check("time,v\n@,1\n9999-01-01T00:00:00Z,1", "-m m", &["m v=1 @", "line 3, column \"time\": \"9999"]);
    let refused = |cells: &str, expected| {
        refused(&format!("time,v\n{}", cells.replace(';', ",1\n")), "-m m -zone UTC", &[expected])
    };
    refused("01/02/2024;", "-time-format %d/%m/%Y or -time-format %m/%d/%Y");
    refused("13/01/2024;01/13/2024;", "different formats");
    refused("20240125;", "-precision");
    refused("1706140800;0;", "\"0\" in line 3");
    refused("1.7E+18;", "-time-format");
    refused("2024-01-25 00:00 CET;", "-time-format");
}

#[test]
fn time_column_must_be_obvious() {
    check("v,seen\n1,@", "-m m", &["m v=1 @"]);
    refused("from,to,v\n@,@,1", "-m m", &["-time"]);
    refused("a,b\n1,2", "-m m", &["-time"]);
    refused("Date,Time,v\n2024-01-25,12:00,1", "-m m -zone UTC", &["-time Date,Time"]);
}

#[test]
fn last_row_can_decide() {
    let rows = String::from_iter((0..20_000).map(|at| format!("01/02/2024 00:00:00.{at:05},1\n")));
    let text = |last: &str| format!("time,v\n{rows}{last}");
    assert!(
        import(text("01/13/2024,1").as_bytes(), "-m m -zone UTC").unwrap()[0]
            .ends_with("2024-01-02T00:00:00")
    );
    refused(&text("13/01/2024,n/a"), "-m m -zone UTC", &["\"n/a\" in line 20002"]);
    refused(&text("13/01/2024,1\n01/02/2024,2"), "-m m -zone UTC", &["lines 2 and 20003"]);
}

#[test]
fn repeated_hour_is_resolved_by_the_order_of_its_series() {
    // A letter after a time is its series. `?` is a bad row.
    let check_in = |zone: &str, day: &str, local: &str, expected: &str| {
        let rows = local.split(' ').map(|time| format!("{day} {},{},1\n", &time[..5], &time[5..]));
        let rows = import(
            format!("time,t,v\n{}", String::from_iter(rows)).as_bytes(),
            &format!("-m m -tags t -zone {zone}"),
        );
        let utc = |row: &String| {
            if row.starts_with('m') { row[row.len() - 8..][..5].to_owned() } else { "?".into() }
        };
        assert_eq!(Vec::from_iter(rows.unwrap().iter().map(utc)).join(" "), expected, "{local}");
    };
    let check = |local, expected| check_in("Europe/Berlin", "2023-10-29", local, expected);
    check("01:00 02:00 02:00 03:00", "23:00 00:00 01:00 02:00");
    check("03:00 02:00 02:00 01:00", "02:00 01:00 00:00 23:00");
    check("02:00 02:30 02:00 02:30 03:00", "00:00 00:30 01:00 01:30 02:00");
    check("03:00 02:30 02:00 02:30 02:00", "02:00 01:30 01:00 00:30 00:00");
    check("01:00a 01:00b 02:00a 02:00b 02:00a 02:00b", "23:00 23:00 00:00 00:00 01:00 01:00");
    check("01:45 02:00 02:15 02:15 02:30 02:00", "23:45 00:00 00:15 00:15 00:30 01:00");
    check("01:45 02:00 02:15 02:15 02:30 03:00", "23:45 ? ? ? ? 02:00");
    check("01:30 02:00 02:00 02:30 02:30 03:00", "23:30 ? ? ? ? 02:00");
    check("01:00 02:30 03:00", "23:00 ? 02:00");
    check("02:00 02:00", "? ?");
    check("01:00 02:00 02:00 00:00", "23:00 ? ? 22:00");
    check_in(
        "Australia/Lord_Howe",
        "2024-04-07",
        "01:15 01:30 01:45 01:30 02:00",
        "14:15 14:30 14:45 15:00 15:30",
    );
}

#[test]
fn skipped_hour_refuses_the_zone() {
    refused("time,v\n2024-03-31 02:30,1", "-m m -zone Europe/Berlin", &["does not exist in Europe/Berlin"]);
    check("time,v\n2018-11-04,1", "-m m -zone America/Sao_Paulo", &["m v=1 2018-11-04T03:00:00"]);
    refused("time,v\n@,1", "-m m -zone Mars", &["unknown time zone"]);
}

#[test]
fn types_come_from_flags_the_server_or_all_cells() {
    check("time,a,b,c,d\n@,\"+1\",TRUE,NaN, -.5e3", "-m m", &["m a=1,b=true,d=-0.5e3 @"]);
    check(
        "time,id,n,s\n@,7,1.0,007\n@,8,1.5,",
        "-m old",
        &["old,id=7 n=1i,s=\"007\" @", "line 3, column \"n\""],
    );
    check("time,v\n@,1\n@,n/a\n@,1e999\n@,", "-m m -types v=float", &["m v=1 @", "line 3, c", "line 4, c"]);
    check(
        "time,v\n@,18446744073709551615\n@,-1",
        "-m m -types v=unsigned",
        &["m v=18446744073709551615u", "line 3"],
    );
    check("time,v\n@,1234567890123456800", "-m m", &["m v=1234567890123456800 @"]);
    check("time,t,v\n@,a\\,1", "-m m -tags t", &["line 2, column \"t\""]);
    refused("time,v\n@,1\n@,n/a", "-m m", &["-types v=float or -types v=string"]);
    refused("time,v\n@,9007199254740993", "-m m", &["-types v=integer"]);
    refused("time,v\n@,007", "-m m", &["leading zeros"]);
    refused("time,two\n@,1", "-m old", &["several types"]);
    refused("time,n\n@,1", "-m old -types n=float", &["existing field is integer"]);
    refused("entity,v,time\na,1,@", "-m m", &["-tags entity"]);
    refused("_time,time\n@,1", "-m m", &["reserved"]);
}

#[test]
fn quoted_empty_cell_is_an_empty_string() {
    let flat = "name,t,time,s,u,v\nm,a,@,\"\",\" \",\nm,b,@,\"x,\"\"\",,1\nm,c,@,,\"\",2\n";
    check(flat, "", &[r#"m,t=a s="",u=" " @"#, r#"m,t=b s="x,\"",v=1 @"#, r#"m,t=c u="",v=2 @"#]);
    warned(flat, "", &[]);
    check("time,id,n,s\n@,\"\",\"\",\"\"", "-m old", &["old s=\"\" @"]);
    refused("name,t,time,s\nm,a,@,\"\"\nm,b,@,42", "", &["-types s=string"]);
    let all_quoted = "time,n,s,v\n\"@\",\"1\",\"\",\"\"";
    check(all_quoted, "-m old", &["old n=1i @"]);
    warned(all_quoted, "-m old", &["\"s\" in line 2"]);
    warned("name,tags,time,n,s\nold,id=1,@,1,", "", &["\"s\" in line 2"]);
    warned("\u{feff}name,tags,time,n,s\nold,id=1,@,1,", "", &[]);
}

#[test]
fn decimal_mark_is_never_guessed() {
    check("time;a;b\n@;1.234,5;1.234", "-m m -decimal-comma", &["m a=1234.5,b=1234 @"]);
    check("time;a;b\n@;1,234.5;1.234", "-m m -decimal-point", &["m a=1234.5,b=1.234 @"]);
    check("time,a\n@,1.234", "-m m", &["m a=1.234 @"]);
    check("time;a\n@;1,234", "-m m -decimal-point", &["m a=1234 @"]);
    refused("time;a\n@;381,000\n@;n/a", "-m m -types a=float", &["-decimal-comma or"]);
    refused("time;a\n@;1.234", "-m m -types a=float", &["-decimal-comma or"]);
    refused("time;a;version\n@;1.234;1.5\n@;987;1.5", "-m m", &["-decimal-comma or"]);
    refused("time;a;version\n@;1.234;1.5\n@;2,5;1.5", "-m m", &["but \"2,5\" in line 3"]);
    refused("time;a\n@;1,5", "-m m -decimal-point", &["replace -decimal-point"]);
    refused("", "-decimal-point -decimal-comma", &["either"]);
    assert!(mapping("time;a\n@;1,5", "-m m -decimal-comma").contains("Decimal mark: comma"));
    refused("time\ta\n@\t1.234", "-m m", &["-decimal-comma or"]);
    refused("time,a\n@,\"381,000\"", "-m m", &["-decimal-comma or"]);
    refused("time;a\n@;1,5", "-m m -types a=float", &["add -decimal-comma"]);
    refused("time;a\n@;0.196", "-m m -decimal-comma", &["omit -decimal-comma"]);
}

#[test]
fn interval_is_not_read_as_an_offset() {
    let flags = "-m m -zone Europe/Berlin";
    for time in ["00:00-00:15", "10:00-11:00", "23:45-00:00", "20:00:00-21:00", "10:00:00-10:15"] {
        refused(&format!("Zeit;v\n25.01.2024 {time};1"), flags, &["-time-format %d.%m.%Y%z"]);
    }
    refused("d;t;v\n25.01.2024;08:00-09:00;1", "-m m -time d,t", &["interval"]);
    refused("t;v\n25.01.2024 08:00-09:00;1", "-m m -time-format %d.%m.%Y %H:%M", &["interval"]);
    check("t;v\n25.01.2024 01:00-05:00;1", "-m m -time-format %d.%m.%Y%z", &["m v=1 2024-01-25T06:00:00"]);
    check("time,v\n2024-01-24T20:30:00-03:30,1", "-m m", &["m v=1 @"]);
    check("time,v\n2024-01-25T10:00-05:00,1", "-m m", &["m v=1 2024-01-25T15:00:00"]);
    for time in ["10:00-11:00", "03:00-03:30", "23:00-00:00", "10:00-04:56"] {
        refused(&format!("time,v\n2024-01-25T{time},1"), "-m m", &["interval"]);
    }
    let declared = "#datatype measurement,double,dateTime:RFC3339\nm,v,t\nm,1,1850-01-01T00:00:00-04:56";
    check(declared, "", &["m v=1 1850-01-01T04:56:00"]);
    assert!(mapping("time,v\n@,1", flags).contains("-zone has no effect"));
}

#[test]
fn column_of_night_shifts_is_not_read_as_offsets() {
    let file = |times: &str| {
        let rows = times.split(';').enumerate().map(|(at, time)| format!("2024-01-0{}{time},1\n", at + 1));
        format!("time,v\n{}", String::from_iter(rows))
    };
    for times in [" 22:00-06:00", "T22:00-06:00;T23:00-05:00", "T08:00:00-09:00;T09:00:00-10:00"] {
        refused(&file(times), "-m m", &["may be an interval"]);
        assert!(mapping(&file(times), "-m m -time-format %Y-%m-%d%z").contains("Offset from UTC"));
    }
    let reading = "Offset from UTC: \"2024-01-01T22:00-06:00\" in line 2 is 2024-01-02T04:00:00Z";
    assert!(mapping(&file("T22:00-06:00;T22:00-06:00"), "-m m").contains(reading));
    let zones = ["m v=1 2024-01-01T15:00:00", "m v=1 2024-01-02T18:00:00"];
    check(&file("T10:00:00-05:00;T10:00:00-08:00"), "-m m", &zones);
}

#[test]
fn time_format_cannot_skip_a_unit() {
    refused("time,v\n2024-01-25 01:07,1", "-m m -time-format %Y-%m-%d %M:%S", &["%M needs %H"]);
    refused("time,v\n2024-01-25 01:07,1", "-m m -time-format %Y-%m-%d %H:%S", &["%S needs %M"]);
}

#[test]
fn measurement_flag_does_not_drop_a_column() {
    refused("name,time,v\nAlice,@,1", "-m m", &["-types name=ignore or -tags name"]);
    refused("name,host,time,v\nAlice,a,@,1", "-m m", &["-types name=ignore or -tags name,host"]);
    check("name,host,time,v\nAlice,a,@,1", "-m m -types name=ignore", &["m,host=a v=1 @"]);
    check("name,time,v\nAlice,@,1", "-m m -types name=ignore", &["m v=1 @"]);
    check("name,time,v\nm,@,1", "-m m", &["m v=1 @"]);
    assert!(mapping("name,tags,time,v\na,,@,1", "-m m").contains("replaced by -measurement"));
}

#[test]
fn second_header_must_repeat_the_first() {
    for header in ["time,b,a", "b,time,a", "\u{feff}Timestamp,b,a", "time,b"] {
        refused(&format!("time,a,b\n@,1,100\n{header}\n@,100,1"), "-m m", &["line 3 is a header"]);
    }
    check("time,a\n@,1\n\u{feff}time,a\n@,1", "-m m", &["m a=1 @", "m a=1 @"]);
    check("time,kind,v\n@,time,1\n,time,2\n", "-m m -tags kind", &["m,kind=time v=1 @", "line 3"]);
    check("time;s\nJan 25, 2024;time", "-m m -zone UTC -tags ''", &["m s=\"time\" @"]);
}

#[test]
fn file_without_rows_needs_a_header() {
    check("time,v\n", "-m m", &[]);
    check("Datum,v\n", "-m m -time Datum", &[]);
    check("entity_id,state,last_changed\n", "-m m", &[]);
    refused("@,on\n", "-m m", &["no rows"]);
    refused("@,1\n", "-m m", &["no rows"]);
    refused("foo bar baz\n", "-m m", &["no rows"]);
    refused("time,v\n1700000000,1\n", "-m m -skip 1", &["no rows"]);
    refused("time,v\n1700000000,1\n", "-m m -skip 2", &["-skip"]);
}

#[test]
fn tag_values_are_neither_split_nor_padded() {
    check("name,tags,time,v\nm,\"a=1,a1=2\",@,1\nm,\"a1=2,a=1\",@,1", "", &["m,a=1,a1=2 ", "m,a1=2,a=1 "]);
    check("time, room, v\n@, a, 77", "-m m -tags room", &["m,room=a v=77 @"]);
    check("time,room,v\n@, a,77", "-m m -tags room", &["m,room=\\ a v=77 @"]);
}

#[test]
fn tag_list_is_split_only_if_nothing_contradicts_that() {
    let rows = |lists: &[&str], between: &str| {
        let rows = Vec::from_iter(lists.iter().map(|list| format!("m,\"{list}\",@,1\n")));
        format!("name,tags,time,v\n{}", rows.join(between))
    };
    let (shell, server) = (|lists| rows(lists, "name,tags,time,v\n"), |lists| rows(lists, ""));
    refused(&shell(&["host=a", "host=a,x=c"]), "", &["different keys"]);
    refused(&server(&["host=a b", "host=a,x=c"]), "", &["different keys"]);
    refused(&shell(&["host=c,d=e"]), "", &["-format flatcsv"]);
    refused(&shell(&["a=1,a=2"]), "", &["repeated keys"]);
    refused(&shell(&[r"a=x\,y z"]), "", &["backslash"]);
    check(&shell(&["a=1,b=", "a=2,3,b=4"]), "", &["m,a=1 v", r"m,a=2\,3,b=4 v"]);
    warned(&shell(&["a=1,b=", "a=2,3,b=4"]), "", &["-format flatcsv"]);
    warned(&shell(&["a=1", "a=2,3"]), "", &[]);
    let sparse = server(&[r"a=x\,b\=c\ d", "a=x,b=c"]);
    check(&sparse, "", &[r"m,a=x\,b\=c\ d v", "m,a=x,b=c v"]);
    warned(&sparse, "", &[]);
    let rejects = format!("{REJECTS_HEADING}\n{}", rows(&["a=x", "a=x,b=c"], "# error: why\n"));
    check(&rejects, "", &["m,a=x v", "m,a=x,b=c v"]);
    check(&server(&["a=b"]), "-tags tags", &[r"m,tags=a\=b v"]);
}

#[test]
fn fields_that_may_be_tags_are_named() {
    for text in
        ["name,time,id,v\nm,@,7,1", "name,tags,time,id,v\nm,,@,7,1", "name,tags,time,id,v\nm,a=1,@,x,1"]
    {
        warned(text, "", &["(\"id\", \"v\")"]);
        warned(text, "-tags id", &[]);
        warned(text, "-tags ''", &[]);
    }
    warned("name,time,v\nm,@,1", "", &[]);
    warned("name,time,id,n\nold,@,7,1", "", &[]);
    warned("name,host,time,id,v\nm,a,@,7,1", "", &[]);
    warned("\u{feff}name,tags,time,id,v\nm,,@,7,1", "", &[]);
}

#[test]
fn shifted_cells_are_not_taken_for_padding() {
    check("name,tags,time,s,u\nm,a=1,@,tab,here,", "", &["line 2: the header has 5 cells"]);
    check("time,a,b\n@,1,\n@,1,5,", "-m m", &["m a=1 @", "line 3: the header has 3 cells"]);
    check("time,a\n@,1,\n@,1,", "-m m", &["m a=1 @", "m a=1 @"]);
}

#[test]
fn rejects_can_be_saved_by_a_spreadsheet() {
    let rows = "time,v\n\"# error: line 2, column \"\"v\"\"\",\n@,1";
    for (before, after) in [("", ""), ("", ","), ("\"", "\""), ("\"", "\",")] {
        check(&format!("{before}{REJECTS_HEADING}{after}\n{rows}"), "-m m", &["m v=1 @"]);
    }
}

#[test]
fn row_that_starts_like_a_comment_of_rejects_is_kept() {
    for cell in ["# error: disk", "#? x", "\"# error: disk, full\"", "'#? x"] {
        let (row, point) = (format!("{cell},@,1"), format!("m s=\"{}\",v=1 @", cell.trim_matches('"')));
        check(&format!("s,time,v\n{row}"), "-m m -tags ''", &[&point]);
        let rejects = format!("{REJECTS_HEADING}\ns,time,v\n# error: why\n#? a,@,2\n");
        check(&(rejects + &escape_for_rejects(&row)), "-m m -tags ''", &[&point]);
    }
    check("time,v\n@,1\n# error: timeout\n", "-m m", &["m v=1 @", "line 3"]);
}

#[test]
fn annotated_row_is_not_taken_for_a_comment() {
    let table = "#datatype tag,double,dateTime\nchannel,v,t\n";
    refused(&format!("{table}#general,1,@"), "-m m", &["line 3 can be a comment or a row"]);
    refused(&format!("{table}a,1,@\n#group-b,1,@"), "-m m", &["no table follows"]);
    check(&format!("{table}# day 1,,\n\"#general\",1,@"), "-m m", &["m,channel=#general v=1 @"]);
    check("#datatype measurement,double,dateTime\nm,v,t\n#m,1,@\nm,2,@", "", &["m v=2 @"]);
}

#[test]
fn rows_that_would_lose_values_are_refused() {
    check("time,a,b\n@,1,\n@,,2\n@,1.0,2", "-m m", &["m a=1 @", "m b=2 @", "m a=1.0,b=2 @"]);
    check("time,a\n@,1\n@,2", "-m m -keep-last", &["m a=1 @", "m a=2 @"]);
    refused("time,a\n@,1\n@,2", "-m m", &["lines 2 and 3"]);
    refused("name,tags,time,a,b\nm,\"x=p,y=q\",@,1,1\nname,y,x,time,a\nm,q,p,@,2", "", &["lines 2 and 4"]);
}

#[test]
fn own_csv_needs_no_flags() {
    let text = "name,tags,time,v,s\nm,\"a=x,y z,b=p,q,c=\",1706140800000000000,1,t\n\
                name,time,w\nn,1706140800000000000,2";
    check(text, "", &[r#"m,a=x\,y\ z,b=p\,q v=1,s="t" @"#, "n w=2 @"]);
    check("name,host,time,v,s\nm,a,@,1,t", "", &["m,host=a v=1,s=\"t\" @"]);
    check("\u{feff}name,tags,time,s,name\nm,a=1,@,'007,'x", "", &["m,a=1 s=\"007\",name=\"'x\" @"]);
    check("name,time,v\na,@,1\nb,@,2", "-m m -tags name", &["m,name=a v=1 @", "m,name=b v=2 @"]);
    check("name,time,v\na,@,1\n#b,@,1", "", &["a v=1 @", "line 3, column \"name\""]);
    check("name,tags,time,a,v\nm,a=1,@,2,1", "-tags a", &["line 2, column \"tags\""]);
    refused("name,time,v\na,@,1\nb,@,2", "-m m", &["-tags name"]);
    refused("name,temp,time\na,20,@", "", &["-tags temp"]);
    refused("name,tags,time,host,v\nm,,@,a,1", "", &["-tags host"]);
    refused("name,tags,time,v\nm,,@,1\n\nerror\ntimeout", "", &["incomplete"]);
}

#[test]
fn only_apostrophes_that_the_server_adds_are_removed() {
    for (escaped, text) in [
        ("'=1", "=1"),
        ("' \"@x", " \"@x"),
        ("'-1", "-1"),
        ("'12:30", "12:30"),
        ("'\tx", "\tx"),
        ("'\r'=1", "\r=1"),
        ("a;'=1\t'+2\r\n' -3;b", "a;=1\t+2\r\n -3;b"),
        ("'=1;'=2", "=1;=2"),
        ("''=1;'''@x", "'=1;''@x"),
        ("''007", "'007"),
    ] {
        assert_eq!(spreadsheet::escape(text.as_bytes()), escaped.as_bytes());
        assert_eq!(spreadsheet::unescape(escaped), text);
    }
    for text in ["", "'", "'x", "''x", "'10.0.0.1", "'1;2", "a;'007", "a;'\tx", "a,'=1", "' ;x", "'\nx"] {
        assert_eq!(spreadsheet::escape(text.as_bytes()), text.as_bytes());
        assert_eq!(spreadsheet::unescape(text), text);
    }
    let download = "\u{feff}name,tags,time,s;'-t\nm;'+n,a=b;'-c,@,x;'=1";
    check(download, "", &["m;+n,a=b;-c s;-t=\"x;=1\" @"]);
    let heading = plan("\u{feff}name,tags,time,s\n".as_bytes(), "").unwrap().rejects_heading();
    check(&format!("{heading}name,tags,time,s\nm,a=1,@,'007"), "", &["m,a=1 s=\"007\" @"]);
}

#[test]
fn annotated_csv_needs_no_flags() {
    let flux = "#group,false,false,true,false,false,true,true,true\n\
                #datatype,string,long,dateTime:RFC3339,dateTime:RFC3339,long,string,string,string\n\
                #default,_result,,,,,,,x\n,result,table,_start,_time,_value,_field,_measurement,t\n\
                ,,0,@,@,1,n,m,\n,,0,@,@,2,n,m,\n\n# a \"comment\n\
                #datatype,string,long,dateTime:RFC3339,string,string,string,string\n\
                ,result,table,_time,_value,_field,_measurement,u\n,,1,@,5,s,m,y\n";
    check(flux, "", &["m,t=x n=1i @", "m,t=x n=2i @", "m,u=y s=\"5\" @"]);
    let bare = ",result,table,_time,_value,_field,_measurement,t\n,,0,@,1,a,m,7\n,,1,@,x,b,m,7";
    check(bare, "-tags ''", &["m,t=7 a=1 @", "m,t=7 b=\"x\" @"]);
    let extended = "#constant measurement,m\n#constant tag,dc,eu\n#timezone +0100\n\
                    #datatype tag,field,ignored,dateTime:02.01.2006 15:04\nt,v,x,at\n\
                    a,1i,?,25.01.2024 01:00\nb,\"1,w=2\",?,25.01.2024 01:00";
    check(extended, "", &["m,t=a,dc=eu v=1i @", "line 7, column \"v\""]);
    check("m|measurement,v|long|5,t|dateTime:number\nm,,1", "", &["m v=5i 1970-01-01T00:00:00.000000001"]);
    refused("#datatype measurement,duration,time\nm,v,t\nm,1s,@", "", &["\"duration\" is not supported"]);
    refused("#concat,string,a,b\nm\n", "", &["#concat"]);
    refused(&format!("{flux}\n#datatype,string,string\n,error,reference\n,failed,"), "", &["incomplete"]);
}

#[test]
fn printed_flags_read_the_rejects_like_the_whole_file() {
    let text = b"Title\nday;t;v\n25/01/2024;a;1,5\n02/01/2024;a;x\n";
    let plan = plan(text, "-m m -skip 1 -zone UTC -tags t -decimal-comma -types v=float").unwrap();
    let rejects = format!("{}day;t;v\n# error: \"x\n02/01/2024;a;1.234\n#? 1\n", plan.rejects_heading());
    check(&rejects, &plan.flags_for_rejects("p", "d", ""), &["m,t=a v=1234 2024-01-02T00:00:00"]);
}

#[test]
fn digest_covers_decisions_but_not_their_origins() {
    let digest = |flags| plan(b"time,id,n\n2024-01-25,a,1", flags).unwrap().digest();
    assert_eq!(digest("-m old -zone UTC"), digest("-m old -zone UTC -tags id -types n=integer"));
    assert_ne!(digest("-m old -zone UTC"), digest("-m old -zone +01:00"));
    assert_ne!(digest("-m old -zone UTC"), digest("-m old -zone UTC -types id=ignore"));
}

/// Files in the shapes that meters and dashboards save: name, flags, separator, the time's format, and the
/// numbers of points and of bad rows.
const SHAPES: [(&str, &str, u8, &str, usize, usize); 6] = [
    ("dsmr-reader", "", b',', "%FT%T+01:00", 24, 0),
    ("home-assistant", "-tags entity_id", b',', "%FT%T%.3fZ", 24, 0),
    ("grafana", "-zone UTC", b',', "%F %T", 24, 0),
    ("day-first", "-zone Europe/Amsterdam", b';', "%d-%m-%Y", 24, 0),
    ("month-first", "-zone Europe/Amsterdam", b',', "%m/%d/%Y %H:%M", 11, 0),
    (
        "title-and-split-time",
        "-skip 2 -time Datum,Zeit -zone Europe/Berlin -decimal-comma",
        b';',
        "%d.%m.%y",
        10,
        4,
    ),
];

/// Saves cells as a spreadsheet would. Encodings are UTF-8, UTF-8 with a byte order mark, and Windows-1252.
fn save(rows: &[Vec<String>], separator: &str, ending: &str, encoding: usize) -> Vec<u8> {
    let quote = |cell: &String| match cell.contains(separator) || cell.contains(['"', '\n']) {
        true => format!("\"{}\"", cell.replace('"', "\"\"").replace('\n', ending)),
        false => cell.clone(),
    };
    let text = String::from_iter(
        rows.iter().map(|row| Vec::from_iter(row.iter().map(quote)).join(separator) + ending),
    );
    match encoding {
        0 => text.into_bytes(),
        1 => format!("\u{feff}{text}").into_bytes(),
        _ => encoding_rs::WINDOWS_1252.encode(&text).0.into_owned(),
    }
}

/// Spells the date of a cell in another way, if the cell has the format `from`.
fn respell(cell: &str, from: &str, date: &str) -> String {
    let offset = ["+01:00", "Z"].into_iter().find(|offset| from.ends_with(offset)).unwrap_or_default();
    match (NaiveDateTime::parse_from_str(cell, from), chrono::NaiveDate::parse_from_str(cell, from)) {
        (Ok(time), _) => time.format(&format!("{date} %I:%M:%S %p{offset}")).to_string(),
        (_, Ok(day)) => day.format(date).to_string(),
        _ => cell.to_owned(),
    }
}

fn check_variants(directory: &Path) {
    for (name, flags, separator, format, points, bad_rows) in SHAPES {
        let (text, flags) =
            (std::fs::read(directory.join(format!("{name}.csv"))).unwrap(), format!("-m m {flags}"));
        // A refusal must name the flag that then gives the points.
        let import = |text: &[u8], date: &str| {
            import(text, &flags).unwrap_or_else(|causes| {
                assert!(
                    causes.len() == 1 && causes[0].contains(&format!("-time-format {date}")),
                    "{name}: {causes:?}"
                );
                import(text, &format!("{flags} -time-format {date}")).unwrap()
            })
        };
        let split = |rows: Vec<String>| rows.into_iter().partition::<Vec<_>, _>(|row| row.starts_with('m'));
        let (expected, bad) = split(import(&text, format));
        assert_eq!((expected.len(), bad.len()), (points, bad_rows), "{name}");
        for date in ["%Y-%m-%d", "%d.%m.%Y", "%m/%d/%Y", "%d/%m/%y", "%d %b %Y"] {
            let (mut records, mut rows) = (Records::new(open(&text), Dialect::plain(separator)), Vec::new());
            while records.next().unwrap() {
                rows.resize(records.record.first_line as usize - 1, Vec::new());
                rows.push(records.record.cells().map(|cell| respell(cell, format, date)).collect());
            }
            for (at, separator) in [",", ";", "\t", "|"].into_iter().enumerate() {
                for (turn, ending) in ["\n", "\r\n", "\r"].into_iter().enumerate() {
                    let actual = split(import(&save(&rows, separator, ending, (at + turn) % 3), date)).0;
                    assert_eq!(actual, expected, "{name} with {separator:?}, {ending:?} and {date}");
                }
            }
        }
    }
}

#[test]
fn fixtures_give_the_same_points_however_they_are_saved() {
    check_variants(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures"));
}

#[test]
#[ignore = "needs the sample files, in ../shared/samples or in TIDEMARK_SAMPLES"]
fn samples_give_the_same_points_however_they_are_saved() {
    let default = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/samples");
    check_variants(&std::env::var_os("TIDEMARK_SAMPLES").map_or(default, PathBuf::from).join("csv"));
}

proptest! {
    #[test]
    fn any_string_survives_the_consoles_download(text in "('{1,2}|[=+@ ;,.\"\t\r\n1eü-]){1,8}") {
        let escaped = String::from_utf8(spreadsheet::escape(text.as_bytes()).into_owned()).unwrap();
        prop_assert_eq!(spreadsheet::unescape(&escaped), text.as_str());
        let cell = escaped.replace('"', "\"\"");
        let file = format!("\u{feff}name,tags,time,s\nold,,1706140800,\"{cell}\"\n");
        let mut line = b"old s=".to_vec();
        put_string(&mut line, text.as_bytes());
        let expected = format!("{} 2024-01-25T00:00:00", String::from_utf8(line).unwrap());
        prop_assert_eq!(import(file.as_bytes(), ""), Ok(vec![expected]));
    }

    #[test]
    fn values_survive_any_dialect(
        values in prop::collection::vec(
            ("[a-z][a-zü,;|= \"]{0,5}", "[a-zü,;|\t\\\\\" \n]{1,8}", any::<i64>(), -1e9..1e9),
            1..8,
        ),
        separator in prop::sample::select(vec![",", ";", "\t", "|"]),
        ending in prop::sample::select(vec!["\n", "\r\n", "\r"]),
        encoding in 0..2_usize,
    ) {
        let mut rows = vec![["time", "t", "s", "n", "f"].map(String::from).to_vec()];
        let mut expected = Vec::new();
        for (at, (tag, string, integer, float)) in values.into_iter().enumerate() {
            let (time, float) = (format!("2024-01-25T00:00:0{at}"), format!("{float:.4}"));
            let mut line = b"m".to_vec();
            tidemark_line_protocol::format::put_tag(&mut line, b"t", tag.as_bytes());
            line.extend_from_slice(b" s=");
            put_string(&mut line, string.as_bytes());
            expected.push(format!("{},n={integer}i,f={float} {time}", String::from_utf8(line).unwrap()));
            rows.push(vec![time, tag, string, integer.to_string(), float]);
        }
        let flags = "-m m -zone UTC -tags t -types s=string,n=integer";
        prop_assert_eq!(import(&save(&rows, separator, ending, encoding), flags), Ok(expected));
    }

    #[test]
    fn duplicates_are_found_with_any_memory(
        rows in prop::collection::vec((0..3, 0..9, 0..2), 1..14),
        limit in 1..4_usize,
    ) {
        let lines = rows.iter().map(|(series, time, value)| format!("170614080{time},{series},{value}\n"));
        let text = format!("time,t,v\n{}", String::from_iter(lines)).into_bytes();
        let has_conflict = rows.iter().any(|a| rows.iter().any(|b| (a.0, a.1) == (b.0, b.1) && a.2 != b.2));
        prop_assert_eq!(plan(&text, "-m m -tags t").is_err(), has_conflict);
        let plan = plan(&text, "-m m -tags t -keep-last").unwrap();
        for rows in [1, u64::MAX] {
            let result = duplicates::check(&mut || Ok(open(&text)), &plan, rows, limit);
            prop_assert_eq!(result.is_err(), has_conflict);
        }
    }
}
