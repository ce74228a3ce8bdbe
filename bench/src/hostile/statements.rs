//! Pathological queries, their acceptable responses, and the data that they read. The integration tests use
//! the same queries.

// Substrings of the expected error messages.
const DEEP: &str = "query is nested too deeply";
const LARGE: &str = "query is too large";
const MEMORY: &str = "bytes of memory";
const TIMEOUT: &str = "query-timeout limit exceeded";
/// Appears in every normal result.
const RESULT: &str = "statement_id";

/// A query that runs until it is canceled, even on a fast machine. It fits a Holt-Winters model with a long
/// seasonal period to 200,000 points.
pub const ENDLESS: &str = "SELECT holt_winters_with_fit(mean(v), 10, 500) FROM m \
                           WHERE time >= 0s AND time < 20000s GROUP BY time(100ms) FILL(previous)";

/// A statement and a list of strings, at least one of which must appear in its response.
pub type HostileQuery = (String, &'static [&'static str]);

pub fn hostile() -> Vec<HostileQuery> {
    let or_conditions = |field: &str, count: usize| {
        (0..count).map(|at| format!("{field} = 'h{at}'")).collect::<Vec<_>>().join(" OR ")
    };
    let nested = |open: &str, inner: &str, close: &str, times: usize| {
        format!("{}{inner}{}", open.repeat(times), close.repeat(times))
    };
    let within = "WHERE time >= 0s AND time < 20000s";
    vec![
        (nested("SELECT v FROM (", "SELECT v FROM m", ")", 300), &[DEEP]),
        (format!("SELECT v FROM m WHERE {}", nested("(", "v > 1", ")", 100_000)), &[DEEP]),
        (
            format!(
                "SELECT {} FROM m {within} GROUP BY time(1s)",
                nested("derivative(", "mean(v)", ")", 5000)
            ),
            &[DEEP],
        ),
        (format!("SELECT v{} FROM m", " + v".repeat(50_000)), &[DEEP]),
        (format!("SELECT {}v FROM m", "-".repeat(100_000)), &["error parsing query"]),
        (format!("SELECT v FROM many WHERE {}", or_conditions("host", 50_000)), &[LARGE]),
        (format!("SELECT v FROM many WHERE {}", or_conditions("host", 5_000)), &[RESULT]),
        (format!("SELECT v FROM m WHERE {}", or_conditions("s", 50_000)), &[LARGE]),
        (format!("SHOW TAG VALUES WITH KEY IN ({})", vec!["\"host\""; 90_000].join(", ")), &[RESULT, LARGE]),
        (format!("SELECT mean(v) FROM m {within} GROUP BY time(1ns)"), &[MEMORY]),
        ("SELECT count(v) FROM m GROUP BY time(1ns)".to_owned(), &[MEMORY]),
        (format!("SELECT mean(v) FROM m {within} GROUP BY time(5ms) FILL(0)"), &[MEMORY, TIMEOUT, RESULT]),
        (
            format!("SELECT mean(v) FROM many {within} GROUP BY time(10s), host FILL(1)"),
            &[MEMORY, TIMEOUT, RESULT],
        ),
        (
            "SELECT v FROM many WHERE host =~ /((((a{100}){100}){100}){100})/".to_owned(),
            &["expression too large"],
        ),
        ("SELECT v FROM many WHERE host =~ /(a+)+(b+)+(c*)*(a|aa)+$/".to_owned(), &[RESULT]),
        ("SELECT * FROM /(x+x+)+y|(.*)*/ LIMIT 1".to_owned(), &[RESULT]),
        ("SELECT * FROM wide".to_owned(), &[RESULT]),
        ("SELECT mean(*) FROM wide GROUP BY *".to_owned(), &[RESULT, TIMEOUT]),
        (format!("SELECT v FROM {}", vec!["m"; 3_000].join(", ")), &[RESULT, MEMORY, TIMEOUT]),
        (ENDLESS.to_owned(), &[TIMEOUT]),
        (
            format!("SELECT holt_winters(mean(v), 10, 100000) FROM m {within} GROUP BY time(100ms)"),
            &["holt_winters", RESULT],
        ),
        ("SELECT top(v, 100000000) FROM many".to_owned(), &[RESULT, MEMORY]),
        (format!("SELECT moving_average(v, 100000000) FROM m {within}"), &[RESULT, MEMORY]),
        ("SELECT * INTO copy FROM many; SELECT * INTO again FROM copy GROUP BY *".to_owned(), &[RESULT]),
        (vec!["SELECT count(v) FROM many"; 2_000].join(";"), &[RESULT, TIMEOUT]),
        (format!("SELECT \"{}\" FROM m", "x".repeat(500_000)), &[RESULT, "error parsing query"]),
    ]
}

/// Returns the test data as line protocol: `m` has one series of 20,000 rows, `many` has 5,000 series of one
/// row, and `wide` has 3,000 fields.
pub fn data() -> [String; 3] {
    let lines =
        |count: u64, line: &dyn Fn(u64) -> String| (0..count).map(line).collect::<Vec<_>>().join("\n");
    let second = 1_000_000_000;
    [
        lines(20_000, &|at| format!("m,host=a v={},s=\"x\" {}", at % 100, at * second)),
        lines(5_000, &|at| format!("many,host=h{at},dc=d{} v={at} {}", at % 7, at * second)),
        format!("wide,host=a {} 1", (0..3_000).map(|at| format!("f{at}=1")).collect::<Vec<_>>().join(",")),
    ]
}
