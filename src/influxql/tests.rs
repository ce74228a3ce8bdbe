//! Parser tests: recorded InfluxDB results and round-trip properties.

use proptest::prelude::*;

use super::*;

/// Converts parameters from the conformance data, where each is a JSON scalar or a single-key object.
fn parameters(json: &serde_json::Value) -> Parameters {
    fn scalar(value: &serde_json::Value) -> Parameter {
        match value {
            serde_json::Value::String(text) => Parameter::String(text.clone()),
            serde_json::Value::Bool(boolean) => Parameter::Boolean(*boolean),
            serde_json::Value::Number(number) => match number.as_i64() {
                Some(integer) => Parameter::Integer(integer),
                None => Parameter::Number(number.as_f64().expect("the JSON number is not a float")),
            },
            other => Parameter::Invalid(format!("unable to bind parameter with type {other}")),
        }
    }
    let Some(object) = json.as_object() else { return Parameters::new() };
    let bind = |value: &serde_json::Value| match value.as_object().and_then(|object| object.iter().next()) {
        Some((kind, value)) => Parameter::typed(kind, scalar(value)),
        None => scalar(value),
    };
    object.iter().map(|(name, value)| (name.clone(), bind(value))).collect()
}

/// Checks that each recorded case produces the same canonical text or error. Requires the conformance data.
#[test]
#[ignore = "needs the conformance data: scripts/checks/conformance"]
fn recorded_cases_match_influxdb() {
    let dir = std::env::var("TIDEMARK_CONFORMANCE")
        .expect("TIDEMARK_CONFORMANCE must be set to the data directory");
    let text = std::fs::read_to_string(format!("{dir}/influxql.json")).expect("failed to read influxql.json");
    let cases: Vec<serde_json::Value> =
        serde_json::from_str(&text).expect("failed to parse the conformance data");
    let mut failures = Vec::new();
    for case in &cases {
        let text = case["text"].as_str().expect("the JSON value is not a string");
        let actual = if case["kind"] == "expr" {
            parse_expr(text).map(|expr| vec![expr.to_string()])
        } else {
            parse_query(text, &parameters(&case["params"]))
                .map(|query| query.statements.iter().map(Statement::to_string).collect())
        };
        let actual = actual.map_err(|error| error.to_string());
        let expected = match case["error"].as_str() {
            // InfluxDB has no calendar arithmetic.
            Some(_) if text == "time > now() - 1y" => Ok(vec![text.to_owned()]),
            Some(error) => Err(error.to_string()),
            None => Ok(case["canonical"]
                .as_array()
                .expect("the case has no canonical texts")
                .iter()
                .map(|text| text.as_str().expect("the JSON value is not a string").to_string())
                .collect::<Vec<_>>()),
        };
        if actual != expected {
            failures.push(format!("{}: {text}\n  expected {expected:?}\n  actual   {actual:?}", case["id"]));
        }
    }
    assert!(
        failures.is_empty(),
        "{} of {} cases differ:\n{}",
        failures.len(),
        cases.len(),
        failures.join("\n")
    );
}

fn error(text: &str) -> String {
    match parse_query(text, &Parameters::new()) {
        Ok(query) => panic!("{text} parsed as {query}"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn statements_for_tokens_limits_and_usage_round_trip() {
    let check = |text: &str, expected: &str| {
        let statement = parse_statement(text).unwrap();
        assert_eq!(statement.to_string(), expected);
        assert_eq!(parse_statement(&expected.to_lowercase()), Ok(statement));
    };
    check("create token t for u with duration inf", "CREATE TOKEN t FOR u");
    for text in [
        "CREATE TOKEN token FOR \"a b\" WITH DURATION 30d",
        "DROP TOKEN \"a b\" FOR tokens",
        "SHOW TOKENS",
        "SHOW TOKENS FOR u",
        "GRANT APPEND ON append TO u",
        "REVOKE APPEND ON db FROM u",
        "ALTER DATABASE db SERIES LIMIT 0",
        "SHOW SERIES LIMITS",
        "SHOW SERIES FROM limits LIMIT 1",
        "SHOW DATABASE USAGE",
        "SHOW MEASUREMENT USAGE",
        "SHOW MEASUREMENT USAGE ON usage",
        "SHOW USER USAGE",
        "SHOW FULL QUERIES",
        "SELECT token, tokens, usage, limits, full FROM append",
    ] {
        check(text, text);
    }
}

#[test]
fn invalid_statements_for_tokens_limits_and_usage_are_refused() {
    let secret = format!("{TOKEN_PREFIX}{}", "a".repeat(TOKEN_DIGITS));
    for (text, expected) in [
        ("CREATE TOKEN t", "found EOF, expected FOR"),
        ("CREATE TOKEN t FOR u WITH DURATION 0s", "the duration of a token must be positive"),
        (&format!("DROP TOKEN {secret} FOR u"), "found a token's secret, expected its name"),
        (&format!("DROP TOKEN '{secret}'"), "found [REDACTED], expected identifier"),
        ("GRANT APPEND TO u", "found TO, expected ON"),
        ("ALTER DATABASE db SERIES LIMIT -1", "found -"),
        ("SHOW DATABASE", "found DATABASE, expected CONTINUOUS"),
        ("SHOW USER u", "found USER, expected CONTINUOUS"),
        ("SHOW full", "found full, expected CONTINUOUS"),
    ] {
        assert!(error(text).starts_with(expected), "{text}: {}", error(text));
    }
}

#[test]
fn statements_for_durable_subscriptions_round_trip_without_secrets() {
    let display = |text: &str| parse_statement(text).unwrap().to_string();
    for text in [
        "SHOW SUBSCRIPTION BACKLOG",
        "CREATE SUBSCRIPTION durable ON backlog.r DESTINATIONS ALL 'http://a', 'http://b?db=d' DURABLE",
        "ALTER SUBSCRIPTION s ON d.r DESTINATIONS ALL 'http://a', 'http://b'",
    ] {
        assert_eq!(display(&text.to_lowercase()), text);
    }
    for (verb, end) in [("CREATE", " DURABLE"), ("ALTER", "")] {
        let start = format!("{verb} SUBSCRIPTION s ON d.r DESTINATIONS ALL");
        assert_eq!(
            display(&format!("{start} 'http://a/b@h?key=c' DURABLE")),
            format!("{start} 'http://[REDACTED]@h?key=[REDACTED]'{end}")
        );
    }
}

#[test]
fn invalid_statements_for_durable_subscriptions_are_refused() {
    for (text, expected) in [
        ("CREATE SUBSCRIPTION s ON d.r DESTINATIONS ANY 'a' DURABLE", "a durable subscription needs"),
        ("ALTER SUBSCRIPTION s ON d.r DESTINATIONS ANY 'a'", "found ANY, expected ALL"),
        ("ALTER SUBSCRIPTION s ON d.r DESTINATIONS ALL 'a' 'b/c@h'", "found [REDACTED], expected ;"),
        ("SHOW SUBSCRIPTION", "found SUBSCRIPTION, expected CONTINUOUS"),
    ] {
        assert!(error(text).starts_with(expected), "{text}: {}", error(text));
    }
}

/// Recorded from influxd 1.6.7, for inputs that the conformance data does not cover.
#[test]
fn parse_errors_match_influxdb() {
    let cases = [
        ("SELECT x FROM y WHERE x 'a'", "found a, expected ; at line 1, char 24"),
        ("SELECT 'a", "found a, expected identifier, string, number, bool at line 1, char 7"),
        (r"SELECT 'a\q'", r"found \q, expected identifier, string, number, bool at line 1, char 11"),
        ("SELECT name FROM x", "found NAME, expected identifier, string, number, bool at line 1, char 8"),
        ("SELECT * FROM y WHERE x =~ /[/", "error parsing regexp: missing closing ]: `[` at line 1, char 27"),
        ("SELECT * FROM y WHERE x =~ 'a'", "found a, expected regex at line 1, char 27"),
        ("SELECT * FROM y WHERE x =~ /abc", "bad regex:  at line 1, char 27"),
        ("SELECT * FROM cpu /re/", "found  , expected regex at line 1, char 18"),
        ("SELECT * FROM a.b.c.d", "too many segments in \"a\".\"b\".\"c\".d at line 1, char 1"),
        ("SHOW TAG VALUES WITH KEY < a", "found <, expected IN, =, =~ at line 1, char 26"),
        ("SELECT a FROM b fill", "fill must be a function call"),
        ("SELECT a FROM b fill(x)", "expected number argument in fill()"),
        ("SELECT a FROM b WHERE time IN (1, 2)", "IN is not supported for time"),
        ("SHOW SERIES ORDER BY foo", "only ORDER BY time supported at this time"),
        ("SELECT a FROM b tz('x')", "unable to find time zone x"),
        ("SELECT 99999999999999999999999 FROM b", "unable to parse integer at line 1, char 8"),
        ("SELECT *::foo FROM b", "found foo, expected field, tag at line 1, char 11"),
        ("SELECT -'a' FROM b", "found a, expected identifier, number, duration, ( at line 1, char 8"),
        (
            "CREATE DATABASE x WITH REPLICATION 0",
            "invalid value 0: must be 1 <= n <= 2147483647 at line 1, char 36",
        ),
        (
            "CREATE DATABASE x WITH REPLICATION 99999999999999999999",
            "strconv.Atoi: parsing \"99999999999999999999\": value out of range at line 1, char 36",
        ),
        (
            "ALTER RETENTION POLICY a ON b DURATION 1h DURATION 2h",
            "found duplicate DURATION option at line 1, char 43",
        ),
        (
            "CREATE CONTINUOUS QUERY a ON b BEGIN SELECT count(x) INTO z FROM y END",
            "found y, expected GROUP BY time(...) at line 1, char 66",
        ),
        (
            "CREATE CONTINUOUS QUERY a ON b BEGIN SELECT count(x) INTO z FROM y GROUP BY time(x) END",
            "found ), expected GROUP BY time(...), time dimension must have duration argument \
             at line 1, char 83",
        ),
        (
            "CREATE CONTINUOUS QUERY a ON b RESAMPLE FOR 5s \
             BEGIN SELECT count(x) INTO z FROM y GROUP BY time(1m) END",
            "FOR duration must be >= GROUP BY time duration: must be a minimum of 1m, got 5s",
        ),
        ("SELECT a INTO :MEASUREMENT FROM b", "found :, expected identifier at line 1, char 15"),
        ("SELECT a FROM b WHERE time > $x", "missing parameter: x"),
        ("SELECT a FROM $m", "found $m, expected identifier at line 1, char 15"),
        ("SELECT distinct, a FROM b", "found ,, expected (, identifier at line 1, char 16"),
        ("SELECT ''' FROM x", "found  FROM x, expected FROM at line 1, char 9"),
        ("DROP SERIES FROM a.b.c", "retention policy not supported at line 1, char 1"),
        ("SELECT * FROM x SELECT", "found SELECT, expected ; at line 1, char 17"),
        (
            "SELECT a.b > 1 FROM x",
            "invalid operator > in SELECT clause at line 1, char 8; operator is intended for WHERE clause",
        ),
    ];
    for (text, expected) in cases {
        assert_eq!(error(text), expected, "{text}");
    }
}

#[test]
fn syntax_extensions_round_trip() {
    for text in [
        "EXPLAIN ESTIMATE SELECT a FROM b",
        "EXPLAIN ANALYZE SELECT a FROM b",
        "SHOW MEASUREMENTS ON *.*",
        "SHOW MEASUREMENTS ON db.*",
        "SHOW MEASUREMENTS ON db.rp WITH MEASUREMENT =~ /x/",
        "SELECT last(a) FROM b GROUP BY time(1m) fill(carry, 90m)",
        "SELECT a FROM b ORDER BY \"a host\"::tag DESC, a::field ASC",
        "SHOW SERVERS",
        "SHOW REPLICATION",
        "DROP SERVER 3",
        "SHOW LOSS",
        "DROP LOSS 3",
        "DROP LOSS ALL",
        "SELECT loss FROM loss",
        "SHOW PROBLEMS",
        "SELECT problems FROM problems",
        "SHOW REJECTS",
        "SHOW REJECTS ON db",
        "SELECT a FROM b WHERE c = -9223372036854775808",
        "SELECT a FROM db.rp./x/, rp.y, (SELECT b FROM c) GROUP BY /t/, *",
        "SELECT a FROM b WHERE c > 0.123456",
    ] {
        assert_eq!(parse_statement(text).map(|statement| statement.to_string()).as_deref(), Ok(text));
    }
}

#[test]
fn passwords_are_not_displayed() {
    let text = parse_statement("CREATE USER a WITH PASSWORD 'secret' WITH ALL PRIVILEGES")
        .expect("failed to parse the statement")
        .to_string();
    assert_eq!(text, "CREATE USER a WITH PASSWORD [REDACTED] WITH ALL PRIVILEGES");
    let text =
        parse_statement("SET PASSWORD FOR a = 'secret'").expect("failed to parse the statement").to_string();
    assert_eq!(text, "SET PASSWORD FOR a = [REDACTED]");
}

#[test]
fn an_error_hides_a_password_whose_keyword_is_missing() {
    for (text, expected) in [
        ("CREATE USER b WITH 'x'", "found [REDACTED], expected PASSWORD at"),
        ("CREATE USER b WITH \"x\"", "found [REDACTED], expected PASSWORD at"),
        ("CREATE USER \"b\" 'x'", "found [REDACTED], expected WITH at"),
        ("SET 'x'", "found [REDACTED], expected PASSWORD at"),
        ("CREATE USER b WITH PASSWORD 'it'sx'", "found [REDACTED], expected ; at"),
        ("CREATE USER 'b' WITH PASSWORD 'x'", "found b, expected identifier at"),
        ("CREATE USER b WITH PASWORD 'x'", "found [REDACTED], expected PASSWORD at"),
        ("CREATE USER b WITH PASSWORD 'x'; DROP 'y'", "found y, expected"),
    ] {
        assert!(error(text).starts_with(expected), "{text}: {}", error(text));
    }
}

#[test]
fn nothing_after_the_user_name_is_revealed_by_an_error_or_a_log() {
    for prefix in [
        "create user a ",
        "create user a with ",
        "create user a for ",
        "create user a with password ",
        "create user a with password ;",
        "create user a with password 'x'",
        "create user a with password 'x' ",
        "create user a with password 'x';",
        "create user a with password 'x' with ",
        "create user a with password 'x' with all ",
        "/* note */ create user a ",
        "show users create user a ",
        "set password for a ",
        "set password for a = ",
        "set password for a = 'x'-",
        &format!("{}create user a ", "show users;".repeat(4_000)),
    ] {
        for password in ["hunter2", "2222", "2.5", "2h", "$hunter2", "--hunter2", "'hunter2", "analyze", "§"]
        {
            let text = format!("{prefix}{password}");
            let error = parse_statement(&text).err().map(|error| error.to_string()).unwrap_or_default();
            let without_position = error.split(" at line").next().unwrap_or_default();
            for output in [without_position, &crate::redact_passwords(&text)] {
                let is_revealed =
                    output.to_lowercase().contains(password.trim_start_matches(['$', '-', '\'']));
                assert!(!is_revealed, "{:.60}: {output:.200}", text);
            }
        }
    }
    assert!(crate::has_secret_clause("create user a $p"));
    assert!(error("create user a = x").starts_with("found =, expected WITH"));
    assert!(error("create user a").starts_with("found EOF, expected WITH"));
}

/// Inputs designed to exhaust the stack or memory are rejected or parsed within limits. Runs on a small
/// stack.
#[test]
fn oversized_and_deeply_nested_queries_are_rejected() {
    let run = || {
        let too_deep = "query is nested too deeply: 100 levels are allowed";
        let too_large = "query is too large: it may have 100000 expressions at most";
        let nested = |open: &str, close: &str, count: usize| {
            format!("SELECT a FROM b WHERE {}1{} > 0", open.repeat(count), close.repeat(count))
        };
        assert_eq!(error(&nested("(", ")", 1_000_000)), too_deep);
        assert_eq!(error(&nested("CASE ", " WHEN 1 THEN 1 END", 1_000)), too_deep);
        assert_eq!(error(&nested("CASE ", " WHEN 1 THEN 1 WHEN 2 THEN 2 END", 40)), too_large);
        assert_eq!(error(&nested("f(", ")", 1_000_000)), too_deep);
        assert_eq!(error(&nested("-(", ")", 1_000_000)), too_deep);
        assert_eq!(error(&format!("SELECT a FROM {}", "(SELECT a FROM ".repeat(100_000))), too_deep);
        let terms =
            |count: usize, op: &str| format!("SELECT a FROM b WHERE {}", vec!["h = 'x'"; count].join(op));
        assert_eq!(error(&terms(1_000_000, " OR ")), too_large);
        assert_eq!(error(&format!("SELECT {} FROM b", vec!["a"; 200_000].join(" + "))), too_large);
        assert_eq!(error(&format!("SELECT {} FROM b", vec!["a"; 200].join(" + "))), too_deep);
        assert_eq!(error(&"SELECT a FROM b;".repeat(100_000)), too_large);
        let regexes = format!("SELECT a FROM b WHERE {}", vec!["h =~ /(x{100}){10}/"; 10_000].join(" OR "));
        assert_eq!(error(&regexes), too_large);
        let long =
            parse_query(&terms(40_000, " OR "), &Parameters::new()).expect("failed to parse a long OR chain");
        assert!(long.to_string().len() > 400_000);
        assert_eq!(parse_query(&long.to_string(), &Parameters::new()), Ok(long));
    };
    std::thread::Builder::new()
        .stack_size(512 << 10)
        .spawn(run)
        .expect("failed to spawn the test thread")
        .join()
        .expect("the test thread panicked");
}

// ------------------------------------------------------------------------------------------- generated texts

/// Generates arbitrary sequences of InfluxQL tokens.
fn token_sequence() -> impl Strategy<Value = String> {
    let word = prop::sample::select(vec![
        "SELECT",
        "FROM",
        "WHERE",
        "GROUP",
        "BY",
        "time",
        "(",
        ")",
        ",",
        ";",
        ".",
        "..",
        "*",
        "/",
        "/a.b/",
        "=~",
        "!~",
        "=",
        "<",
        "+",
        "-",
        "--",
        "/*",
        "*/",
        "'a'",
        "\"a b\"",
        "'",
        "\"",
        "1",
        "1.5",
        "10m",
        "1h30m",
        "$x",
        "fill",
        "none",
        "LIMIT",
        "ORDER",
        "ASC",
        "SHOW",
        "TAG",
        "VALUES",
        "KEY",
        "WITH",
        "IN",
        "CREATE",
        "CONTINUOUS",
        "QUERY",
        "ON",
        "BEGIN",
        "END",
        "INTO",
        ":MEASUREMENT",
        "::",
        "field",
        "DISTINCT",
        "mean",
        "a",
        "b",
        "AND",
        "OR",
        "true",
        "DROP",
        "SERIES",
        "DELETE",
        "EXPLAIN",
        "é",
        "\n",
        "\r\n",
        "\\",
        "9223372036854775808",
        "tz",
        "'UTC'",
        "AS",
    ]);
    prop::collection::vec((word, prop::bool::ANY), 0..30).prop_map(|words| {
        words.into_iter().map(|(word, space)| format!("{word}{}", if space { " " } else { "" })).collect()
    })
}

fn name() -> impl Strategy<Value = String> {
    prop_oneof![
        "[a-z_][a-z0-9_]{0,5}",
        "[ -~]{1,6}",
        Just("select".to_string()),
        Just("a\nb\"c\\d'é".to_string()),
    ]
}

fn literal() -> impl Strategy<Value = String> {
    prop_oneof![
        any::<i64>().prop_map(|integer| integer.to_string()),
        any::<u64>().prop_map(|unsigned| unsigned.to_string()),
        (-1e6..1e6f64).prop_map(|number| format!("{number:.6}")),
        name().prop_map(|text| quote_string(&text)),
        (1..10_000i64, prop::sample::select(vec!["ns", "u", "ms", "s", "m", "h", "d", "w"]))
            .prop_map(|(count, unit)| format!("{count}{unit}")),
        Just("true".to_string()),
    ]
}

fn expression() -> impl Strategy<Value = String> {
    let leaf =
        prop_oneof![literal(), name().prop_map(|name| quote_ident(&name)), Just("a.b::float".to_string())];
    leaf.prop_recursive(5, 40, 4, |inner| {
        let op = prop::sample::select(vec![
            "+", "-", "*", "/", "%", "&", "|", "^", "=", "!=", "<", "<=", ">", ">=", "AND", "OR",
        ]);
        prop_oneof![
            (inner.clone(), op, inner.clone()).prop_map(|(left, op, right)| format!("{left} {op} {right}")),
            inner.clone().prop_map(|inner| format!("({inner})")),
            inner.clone().prop_map(|inner| format!("-({inner})")),
            prop::collection::vec(inner.clone(), 0..3).prop_map(|args| format!("f({})", args.join(", "))),
            (inner, prop::sample::select(vec!["=~", "!~"]))
                .prop_map(|(left, op)| format!("({left}) {op} /a\\/b.*/")),
        ]
    })
}

fn statement() -> impl Strategy<Value = String> {
    let from = prop_oneof![
        name().prop_map(|name| quote_ident(&name)),
        (name(), name()).prop_map(|(policy, name)| format!(
            "{}.{}",
            quote_ident(&policy),
            quote_ident(&name)
        )),
        name().prop_map(|database| format!("{}..m", quote_ident(&database))),
        Just("/cpu.*/".to_string()),
        Just("(SELECT mean(a) FROM b GROUP BY time(1m), *)".to_string()),
    ];
    let tail = prop::sample::select(vec![
        "",
        " GROUP BY time(1m, -5s), host fill(1.5)",
        " GROUP BY time(1m) fill(0.00001)",
        " GROUP BY time(1m) fill(10000000000000000.0)",
        " GROUP BY * fill(previous) ORDER BY time DESC LIMIT 3 SOFFSET 2",
        " ORDER BY DESC TZ('Europe/Berlin')",
        " GROUP BY /x/ fill(0)",
    ]);
    prop_oneof![
        (literal(), from, expression(), tail).prop_map(|(field, from, condition, tail)| format!(
            "SELECT f({field}), -a AS \"x y\" FROM {from} WHERE {condition}{tail}"
        )),
        (name(), name(), expression()).prop_map(|(database, key, condition)| format!(
            "SHOW TAG VALUES ON {} WITH KEY != {} WHERE {condition} LIMIT 5",
            quote_ident(&database),
            quote_ident(&key)
        )),
        (name(), 0..1_000_000_000_000_000i64, 1..9u64).prop_map(|(name, duration, replication)| format!(
            "CREATE DATABASE {} WITH DURATION {} REPLICATION {replication} NAME {}",
            quote_ident(&name),
            duration::format_duration(duration),
            quote_ident(&name)
        )),
        (name(), 1..1_000_000_000_000_000i64).prop_map(|(name, duration)| format!(
            "ALTER RETENTION POLICY {} ON d SHARD DURATION {} DEFAULT",
            quote_ident(&name),
            duration::format_duration(duration)
        )),
        (name(), expression())
            .prop_map(|(name, condition)| format!("DELETE FROM {} WHERE {condition}", quote_ident(&name))),
        (name(), name()).prop_map(|(name, url)| format!(
            "CREATE SUBSCRIPTION {} ON d.r DESTINATIONS ANY {}, 'b'",
            quote_ident(&name),
            quote_string(&url)
        )),
    ]
}

proptest! {
    #[test]
    fn arbitrary_text_is_parsed_or_rejected(text in "\\PC*") {
        fuzz(&text);
    }

    #[test]
    fn token_sequence_is_parsed_or_rejected(text in token_sequence()) {
        fuzz(&text);
    }

    #[test]
    fn quoted_identifier_round_trips(name in name()) {
        prop_assert_eq!(parse_expr(&quote_ident(&name)), Ok(Expr::var(name)));
    }

    #[test]
    fn displayed_statement_round_trips(text in statement()) {
        match parse_query(&text, &Parameters::new()) {
            Ok(_) => fuzz(&text),
            // A random number may be out of range; everything else must parse.
            Err(error) => prop_assert!(
                error.message().contains("underflows") || error.message().contains("deeply"),
                "{}: {}", text, error
            ),
        }
    }
}

#[test]
fn extensions_survive_a_display_and_parse_round_trip() {
    for text in [
        "SELECT case - 1, case(a), case AS c FROM m WHERE a = case GROUP BY case fill(0)",
        "SELECT a FROM m GROUP BY case HAVING a > case tz('UTC')",
        "SELECT case, when, not FROM having WHERE case NOT IN (1, -a) HAVING having > 1",
        "SELECT CASE WHEN a IN ('x') THEN NULL WHEN b =~ /y/ THEN (1) ELSE c / 2 END * 2 FROM m",
        "SELECT max(a.v) FROM a, b GROUP BY time(1y, -3mo) fill(carry) ORDER BY max DESC, host",
    ] {
        assert_eq!(parse_statement(text).err(), None, "{text}");
        crate::fuzz(text);
    }
}

#[test]
fn schema_changes_round_trip_and_reserve_no_words() {
    for text in [
        "DROP FIELD rename, \"a b\" FROM past",
        "ALTER DATABASE rename RENAME TO future",
        "ALTER RETENTION POLICY past ON rename RENAME TO \"default\"",
        "CREATE DATABASE future WITH PAST LIMIT 1h NAME past",
        "CREATE RETENTION POLICY r ON d DURATION 1d REPLICATION 1 DEFAULT FUTURE LIMIT 5m PAST LIMIT 1h",
        "ALTER RETENTION POLICY r ON d FUTURE LIMIT 0s",
        "DELETE FROM r.m, r./.*/",
        "SELECT future FROM past LIMIT 1",
    ] {
        assert_eq!(parse_statement(text).expect(text).to_string(), text);
    }
    for (text, expected) in [
        ("DROP FIELD f", "expected FROM"),
        ("ALTER DATABASE d TO e", "expected RENAME"),
        ("ALTER RETENTION POLICY r ON d PAST 1h", "expected LIMIT"),
        ("ALTER RETENTION POLICY r ON d PAST LIMIT 1h DEFAULT PAST LIMIT 2h", "duplicate PAST option"),
        ("DELETE FROM d.r.m", "database not supported"),
    ] {
        let error = parse_statement(text).expect_err(text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn misused_extensions_get_a_hint() {
    for (clauses, expected) in [
        ("fill(carry, 0s)", "positive duration"),
        ("fill(carry, -1h)", "positive duration"),
        ("fill(carry, 5)", "positive duration"),
        ("fill(carry, 1h, 1h)", "positive duration"),
        ("fill(previous, 1h)", "fill requires an argument"),
        ("ORDER BY v::float", "expected field, tag"),
        ("ORDER BY time::tag", "found ::"),
        ("GROUP BY time(3M)", "write 3mo for months"),
        ("HAVING last > 1 GROUP BY host", "misplaced HAVING"),
        ("GROUP BY time(1m) HAVING last > 1 fill(0)", "misplaced HAVING"),
        ("LIMIT 1 HAVING last > 1", "misplaced HAVING"),
        ("tz('UTC') HAVING last > 1", "misplaced HAVING"),
        ("WHERE CASE v WHEN v > 1 THEN 1 END = 1", "write CASE WHEN"),
        ("WHERE CASE v ELSE 1 END = 1", "expected WHEN"),
    ] {
        let error = error(&format!("SELECT last(v) FROM m {clauses}"));
        assert!(error.contains(expected), "{clauses}: {error}");
    }
}

#[test]
fn case_with_a_subject_expands_to_comparisons() {
    for (short, long) in [
        ("x WHEN 'a' THEN 1 WHEN -b THEN NULL ELSE 3", "x = 'a' THEN 1 WHEN x = -b THEN NULL ELSE 3"),
        ("max(x) % 2 WHEN 1 + 1 THEN 1", "max(x) % 2 = 1 + 1 THEN 1"),
        ("a OR b WHEN true THEN 1", "(a OR b) = true THEN 1"),
        ("fill WHEN case THEN case ELSE case", "fill = case THEN case ELSE case"),
        ("(case) WHEN 1 THEN 1", "(case) = 1 THEN 1"),
    ] {
        let expected = parse_expr(&format!("CASE WHEN {long} END")).expect(long);
        assert_eq!(parse_expr(&format!("CASE {short} END")), Ok(expected));
        fuzz(&format!("SELECT CASE {short} END FROM m"));
    }
}
