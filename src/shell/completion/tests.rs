use super::complete;
use crate::catalog::{Catalog, NameList};

fn catalog() -> Catalog {
    let catalog = Catalog::new();
    catalog.set_database("d");
    let (database, cpu) = (|| "d".to_owned(), || "cpu".to_owned());
    catalog.insert(NameList::Databases, &[("d", ""), ("other", "")]);
    catalog.insert(NameList::Policies { database: "other".into() }, &[("autogen", ""), ("short", "")]);
    catalog.insert(
        NameList::Measurements { database: database() },
        &[("cpu", ""), ("disk io", ""), ("from", "")],
    );
    catalog.insert(NameList::Measurements { database: "other".into() }, &[("far", "")]);
    catalog
        .insert(NameList::Tags { database: database(), measurement: cpu() }, &[("host", ""), ("region", "")]);
    catalog.insert(NameList::Fields { database: database(), measurement: cpu() }, &[("usage", "float")]);
    let values = NameList::TagValues { database: database(), measurement: cpu(), tag: "host".into() };
    catalog.insert(values, &[("it's", ""), ("web1", "")]);
    catalog
}

/// Checks the leading candidates for `line`, in which `|` marks the cursor.
fn check(line: &str, expected: &[&str]) {
    let cursor = line.find('|').unwrap();
    let completion = complete(&line.replace('|', ""), cursor, &catalog());
    let texts: Vec<&str> = completion.candidates.iter().map(|candidate| candidate.text.as_str()).collect();
    assert!(texts.starts_with(expected), "{line}: {texts:?}");
}

#[test]
fn schema_names_complete_by_context() {
    check("SELECT * FROM |", &["cpu", "\"disk io\"", "\"from\"", "d", "other"]);
    check("SELECT * FROM d|", &["\"disk io\"", "d"]);
    check("SELECT * FROM other.|", &["autogen", "short"]);
    check("SELECT * FROM other.autogen.|", &["far"]);
    check("SELECT | FROM cpu", &["usage", "host", "region", "count("]);
    check("SELECT me| FROM cpu", &["mean(", "median("]);
    check("SELECT mean(usa| FROM cpu", &["usage"]);
    check("SELECT x FROM cpu WHERE |", &["time", "host", "region", "usage"]);
    check("SELECT x FROM cpu WHERE host = |", &["'it\\'s'", "'web1'"]);
    check("SELECT x FROM cpu WHERE host = 'w|", &["'web1'"]);
    check("SELECT x FROM cpu WHERE time > now() AND ho|", &["host"]);
    check("SELECT x FROM cpu GROUP BY |", &["time(", "*", "host", "region"]);
    check("SELECT x FROM cpu GROUP BY time(1m) f|", &["fill("]);
    check("SHOW TAG VALUES FROM cpu WITH KEY = |", &["host", "region"]);
    check("SHOW TAG KEYS FROM cpu WITH KEY = |", &["host", "region"]);
    check("SELECT mean(x) AS m FROM cpu ORDER BY |", &["time", "m", "host"]);
    check("SELECT mean(x) FROM cpu GROUP BY host HAVING inc|", &["increase("]);
    check("SHOW TAG KEYS ON |", &["d", "other"]);
    check("SHOW DATABASES; DROP MEASUREMENT c|", &["cpu"]);
    check("DROP FIELD | FROM cpu", &["usage"]);
    check("ALTER DATABASE |", &["d", "other"]);
    check("ALTER DATABASE d R|", &["RENAME TO"]);
    check("SHOW SUBSCRIPTION |", &["BACKLOG"]);
    check("CREATE SUBSCRIPTION s ON d.r DESTINATIONS ALL 'http://h' D|", &["DURABLE"]);
    check("ALTER RETENTION POLICY r ON d FU|", &["FUTURE LIMIT"]);
}

#[test]
fn select_extensions_complete() {
    check("SELECT shi|", &["shift("]);
    check("SELECT sum(x) / tot|", &["total("]);
    check("SELECT now() - time_o|", &["time_of("]);
    check("SELECT CAST(coalesce(x, 1) AS |", &["float", "integer"]);
    check("SELECT mean(*) AS |", &["*"]);
    check("SELECT x FROM cpu WHERE coa|", &["coalesce("]);
    check("SELECT x FROM cpu WHERE host IS|", &["IS NULL", "IS NOT NULL"]);
    check("SELECT x FROM cpu WHERE host IS NOT |", &["NULL"]);
    check("SELECT x FROM cpu WHERE time > date_trunc('mo|", &["'month'"]);
    check("SELECT x FROM cpu GROUP BY floor(|", &["usage"]);
    check("SELECT x FROM cpu GROUP BY floor(usage) A|", &["AS"]);
    check("SELECT x FROM cpu GROUP BY host SO|", &["SORDER BY"]);
    check("SELECT x FROM cpu GROUP BY * SORDER |", &["BY"]);
    check("SELECT x FROM cpu GROUP BY host SORDER BY ma|", &["max("]);
    check("SELECT x FROM cpu GROUP BY host SORDER BY max(usage) |", &["DESC", "ASC", "SLIMIT"]);
}

#[test]
fn keywords_match_the_typed_case() {
    check("sel|", &["select"]);
    check("SH|", &["SHOW"]);
    check("create to|", &["token"]);
    check("grant ap|", &["append"]);
    check("alter database d s|", &["series limit"]);
    check("show ta|", &["tag keys", "tag values"]);
    check("select x from cpu wh|", &["where"]);
}

#[test]
fn shell_commands_and_arguments_complete() {
    check("use |", &["d", "other"]);
    check("use other.|", &["autogen", "short"]);
    check("format v|", &["vertical"]);
    check("\\d c|", &["cpu"]);
    check("\\ti|", &["\\timing"]);
    check("insert c|", &["cpu"]);
    check("insert cpu,|", &["host", "region"]);
    check("\\watch 2 SELECT * FROM c|", &["cpu"]);
    check("\\delete 2 SELECT * FROM c|", &["cpu"]);
    check("prec|", &["precision"]);
}

#[test]
fn completion_never_panics_at_any_cursor_position() {
    for line in ["SELECT \"a, 'é FROM x.y.z WHERE b=~/c/ ; \\x", "use\u{a0}é\u{3000}", "\\watch\u{a0}1 é"]
    {
        for cursor in (0..=line.len()).filter(|&at| line.is_char_boundary(at)) {
            complete(line, cursor, &Catalog::new());
        }
    }
}
