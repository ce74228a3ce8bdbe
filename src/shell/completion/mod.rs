//! Tab completion. The tokens around the cursor determine which keywords and schema names to offer.
//!
//! A source is an item of a `FROM` or `INTO` clause: a measurement, optionally qualified as
//! `db.rp.measurement`.

use std::ops::Range;

use tidemark_influxql::quote_ident;
use tidemark_influxql::spans::{SpanKind, keywords, spans};

use super::catalog::{Catalog, NameList, quoted_value};
use super::format::FORMATS;
use super::words::{BACKSLASH_COMMANDS, COMMANDS};

/// Maximum number of candidates to offer. The user can type more characters to narrow the list.
const CANDIDATES_MAX: usize = 200;

/// Function names and `fill()` options, each with the category that the menu shows.
const FUNCTIONS: &[(&str, &str)] = &[
    ("count", "aggregate"),
    ("distinct", "aggregate"),
    ("integral", "aggregate"),
    ("mean", "aggregate"),
    ("median", "aggregate"),
    ("mode", "aggregate"),
    ("spread", "aggregate"),
    ("stddev", "aggregate"),
    ("sum", "aggregate"),
    ("count_hll", "aggregate"),
    ("merge_hll", "aggregate"),
    ("sum_hll", "aggregate"),
    ("increase", "aggregate"),
    ("rate", "aggregate"),
    ("time_weighted_mean", "aggregate"),
    ("bottom", "selector"),
    ("first", "selector"),
    ("last", "selector"),
    ("max", "selector"),
    ("min", "selector"),
    ("percentile", "selector"),
    ("sample", "selector"),
    ("top", "selector"),
    ("abs", "transformation"),
    ("acos", "transformation"),
    ("asin", "transformation"),
    ("atan", "transformation"),
    ("atan2", "transformation"),
    ("ceil", "transformation"),
    ("cos", "transformation"),
    ("cumulative_sum", "transformation"),
    ("date_part", "transformation"),
    ("derivative", "transformation"),
    ("difference", "transformation"),
    ("elapsed", "transformation"),
    ("exp", "transformation"),
    ("floor", "transformation"),
    ("histogram", "transformation"),
    ("ln", "transformation"),
    ("log", "transformation"),
    ("log2", "transformation"),
    ("log10", "transformation"),
    ("moving_average", "transformation"),
    ("non_negative_derivative", "transformation"),
    ("non_negative_difference", "transformation"),
    ("pow", "transformation"),
    ("round", "transformation"),
    ("sin", "transformation"),
    ("sqrt", "transformation"),
    ("tan", "transformation"),
    ("holt_winters", "predictor"),
    ("holt_winters_with_fit", "predictor"),
    ("chande_momentum_oscillator", "technical"),
    ("exponential_moving_average", "technical"),
    ("double_exponential_moving_average", "technical"),
    ("triple_exponential_moving_average", "technical"),
    ("triple_exponential_derivative", "technical"),
    ("kaufmans_efficiency_ratio", "technical"),
    ("kaufmans_adaptive_moving_average", "technical"),
    ("relative_strength_index", "technical"),
    ("fill", "empty windows"),
    ("tz", "time zone"),
    ("null", "fill"),
    ("none", "fill"),
    ("previous", "fill"),
    ("linear", "fill"),
    ("carry", "fill"),
];

/// Keywords that start a statement.
const STATEMENTS: [&str; 13] = [
    "SELECT", "SHOW", "CREATE", "DROP", "DELETE", "ALTER", "EXPLAIN", "GRANT", "REVOKE", "SET", "KILL",
    "INSERT", "USE",
];
const AFTER_SHOW: [&str; 22] = [
    "DATABASES",
    "MEASUREMENTS",
    "SERIES",
    "TAG KEYS",
    "TAG VALUES",
    "FIELD KEYS",
    "RETENTION POLICIES",
    "QUERIES",
    "CONTINUOUS QUERIES",
    "USERS",
    "GRANTS FOR",
    "STATS",
    "DIAGNOSTICS",
    "SHARDS",
    "SHARD GROUPS",
    "SUBSCRIPTIONS",
    "SERIES CARDINALITY",
    "MEASUREMENT CARDINALITY",
    "SERVERS",
    "REPLICATION",
    "REJECTS",
    "LOSS",
];
const AFTER_CREATE: [&str; 5] = ["DATABASE", "RETENTION POLICY", "CONTINUOUS QUERY", "USER", "SUBSCRIPTION"];
const AFTER_DROP: [&str; 9] = [
    "DATABASE",
    "MEASUREMENT",
    "FIELD",
    "SERIES",
    "RETENTION POLICY",
    "CONTINUOUS QUERY",
    "USER",
    "SHARD",
    "SUBSCRIPTION",
];
/// Keywords that can follow the measurement in a `FROM` clause.
const AFTER_SOURCE: [&str; 9] =
    ["WHERE", "GROUP BY", "ORDER BY time DESC", "LIMIT", "OFFSET", "SLIMIT", "SOFFSET", "WITH KEY =", "INTO"];
const PRECISIONS: [&str; 7] = ["rfc3339", "h", "m", "s", "ms", "u", "ns"];
const CONSISTENCIES: [&str; 4] = ["any", "one", "quorum", "all"];

/// A completion and the description that the menu shows next to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub text: String,
    pub description: String,
}

/// The candidates that can replace `range` of the line.
#[derive(Debug, PartialEq)]
pub(crate) struct Completion {
    pub range: Range<usize>,
    pub candidates: Vec<Candidate>,
}

/// A token other than whitespace or a comment.
struct Token {
    text: String,
    kind: SpanKind,
    range: Range<usize>,
}

impl Token {
    fn is(&self, word: &str) -> bool {
        self.text.eq_ignore_ascii_case(word)
    }

    /// Returns the identifier without quotes and escapes.
    fn name(&self) -> String {
        match self.kind {
            SpanKind::QuotedName => {
                let inner = self.text.trim_matches('"');
                inner.replace("\\\"", "\"").replace("\\\\", "\\")
            }
            _ => self.text.clone(),
        }
    }

    fn is_name(&self) -> bool {
        matches!(self.kind, SpanKind::Name | SpanKind::QuotedName)
    }
}

/// Completes the line at the cursor.
pub(crate) fn complete(line: &str, cursor: usize, catalog: &Catalog) -> Completion {
    let before = &line[..cursor];
    if before.trim_start().starts_with('\\') || is_in_command_arguments(before) {
        return complete_command(before, catalog);
    }
    let start = statement_start(before);
    let tokens = tokenize(&line[start..], start);
    let mut preceding: Vec<Token> = tokenize(&line[start..cursor], start);
    let range = match preceding.last() {
        Some(last) if last.range.end == cursor && is_unfinished(last) => {
            let range = last.range.clone();
            preceding.pop();
            range
        }
        _ => cursor..cursor,
    };
    let context = CursorContext { preceding: &preceding, tokens: &tokens, catalog };
    let prefix = &line[range.clone()];
    Completion { candidates: matching(prefix, context.candidates()), range }
}

/// Returns whether typing more characters could extend the token.
fn is_unfinished(token: &Token) -> bool {
    match token.kind {
        SpanKind::Name | SpanKind::Keyword => true,
        // An unterminated quote.
        SpanKind::Bad => token.text.starts_with(['\'', '"']),
        _ => false,
    }
}

/// Returns the offset after the last semicolon in `before`, the text that precedes the cursor.
fn statement_start(before: &str) -> usize {
    spans(before).iter().rfind(|span| span.kind == SpanKind::Semicolon).map_or(0, |span| span.range.end)
}

fn tokenize(text: &str, offset: usize) -> Vec<Token> {
    spans(text)
        .into_iter()
        .filter(|span| !matches!(span.kind, SpanKind::Space | SpanKind::Comment))
        .map(|span| Token {
            text: text[span.range.clone()].to_owned(),
            kind: span.kind,
            range: span.range.start + offset..span.range.end + offset,
        })
        .collect()
}

/// Returns whether the cursor is in the arguments of a shell command that supports completion.
fn is_in_command_arguments(before: &str) -> bool {
    let first = before.split_whitespace().next().unwrap_or_default().to_lowercase();
    let has_arguments = before.trim_start().contains(char::is_whitespace);
    has_arguments
        && matches!(
            first.as_str(),
            "use" | "format" | "precision" | "consistency" | "insert" | "clear" | "chunk"
        )
}

fn complete_command(before: &str, catalog: &Catalog) -> Completion {
    let is_separator = |char: char| char.is_whitespace() || char == '.' || char == ',';
    let last_separator = before.char_indices().rfind(|&(_, char)| is_separator(char));
    let start = last_separator.map_or(0, |(at, char)| at + char.len_utf8());
    let (head, prefix) = before.split_at(start);
    let words: Vec<&str> = head.split_whitespace().collect();
    let database = catalog.database();
    let fixed_candidates =
        |names: &[&str], kind: &str| names.iter().map(|name| candidate(*name, kind)).collect::<Vec<_>>();
    let measurements =
        || name_candidates(catalog, NameList::Measurements { database: database.clone() }, "measurement");
    let candidates = match words.first().map(|word| word.to_lowercase()).as_deref() {
        None => BACKSLASH_COMMANDS.iter().map(|word| candidate(word.name, word.help)).collect(),
        Some("use" | "\\c") => match head.trim_end().strip_suffix('.') {
            Some(head) => {
                let database =
                    head.split_whitespace().last().unwrap_or_default().trim_matches('"').to_owned();
                name_candidates(catalog, NameList::Policies { database }, "retention policy")
            }
            None => name_candidates(catalog, NameList::Databases, "database"),
        },
        Some("format" | "\\f") => fixed_candidates(&FORMATS.map(|(name, _)| name), "format"),
        Some("precision") => fixed_candidates(&PRECISIONS, "precision"),
        Some("consistency") => fixed_candidates(&CONSISTENCIES, "level"),
        Some("clear") => fixed_candidates(&["database", "retention policy"], "setting"),
        Some("chunk") => fixed_candidates(&["size"], ""),
        Some("\\d" | "\\dt") => measurements(),
        Some("\\drp") => name_candidates(catalog, NameList::Databases, "database"),
        Some("\\chart" | "\\watch") => {
            // Skip the command and the optional interval, then complete the rest as a query.
            let rest =
                before.trim_start().trim_start_matches(|char: char| !char.is_whitespace()).trim_start();
            let skip = before.len() - rest.len();
            let digits = before[skip..].len()
                - before[skip..].trim_start_matches(|c: char| c.is_ascii_digit() || c == '.').len();
            let begin = skip + digits;
            let inner = complete(&before[begin..], before.len() - begin, catalog);
            return Completion {
                range: inner.range.start + begin..inner.range.end + begin,
                candidates: inner.candidates,
            };
        }
        Some("insert") if words.len() == 1 && !head.contains(',') => measurements(),
        Some("insert") if words.len() == 2 && words[1].contains(',') && head.ends_with(',') => {
            let measurement = words[1].split(',').next().unwrap_or_default().to_owned();
            name_candidates(catalog, NameList::Tags { database, measurement }, "tag")
        }
        Some(_) => Vec::new(),
    };
    Completion { range: start..before.len(), candidates: matching(prefix, candidates) }
}

/// The statement that contains the cursor.
struct CursorContext<'a> {
    /// The tokens before the cursor, excluding the one being completed.
    preceding: &'a [Token],
    /// All tokens, both before and after the cursor.
    tokens: &'a [Token],
    catalog: &'a Catalog,
}

impl CursorContext<'_> {
    fn candidates(&self) -> Vec<Candidate> {
        let Some(first) = self.preceding.first() else {
            let mut candidates = keyword_candidates(&STATEMENTS);
            candidates.extend(COMMANDS.iter().map(|word| candidate(word.name, word.help)));
            return candidates;
        };
        let last = &self.preceding[self.preceding.len() - 1];
        if last.is("ON") {
            return name_candidates(self.catalog, NameList::Databases, "database");
        }
        if last.is(".") && self.is_in_source() {
            return self.after_dot();
        }
        if self.preceding.len() == 1 {
            match first.text.to_ascii_uppercase().as_str() {
                "SHOW" => return keyword_candidates(&AFTER_SHOW),
                "CREATE" => return keyword_candidates(&AFTER_CREATE),
                "DROP" => return keyword_candidates(&AFTER_DROP),
                "EXPLAIN" => return keyword_candidates(&["ANALYZE", "SELECT"]),
                "ALTER" => return keyword_candidates(&["RETENTION POLICY", "DATABASE"]),
                "DELETE" => return keyword_candidates(&["FROM", "WHERE"]),
                "KILL" => return keyword_candidates(&["QUERY"]),
                _ => {}
            }
        }
        if self.preceding.len() == 2 && first.is("DROP") && last.is("MEASUREMENT") {
            return name_candidates(
                self.catalog,
                NameList::Measurements { database: self.database() },
                "measurement",
            );
        }
        if self.preceding.len() == 2 && (first.is("DROP") || first.is("ALTER")) && last.is("DATABASE") {
            return name_candidates(self.catalog, NameList::Databases, "database");
        }
        if let Some(candidates) = self.schema_change(last) {
            return candidates;
        }
        if self.expects_source(last) {
            return self.sources();
        }
        if let Some(values) = self.tag_values(last) {
            return values;
        }
        match self.clause().as_str() {
            "SELECT" | "HAVING" => self.columns(true),
            "BY" if self.is_in_order_by() => self.order_by(last),
            "WHERE" => self.condition(last),
            "BY" => self.group_by(last),
            "KEY" => self.tags(),
            "FROM" => keyword_candidates(&AFTER_SOURCE),
            _ => keywords().map(|word| candidate(word, "keyword")).collect(),
        }
    }

    /// Completes `DROP FIELD`, renames, and the options of a retention policy.
    fn schema_change(&self, last: &Token) -> Option<Vec<Candidate>> {
        let [verb, object, rest @ ..] = self.preceding else { return None };
        let options = ["DURATION", "REPLICATION", "SHARD DURATION", "FUTURE LIMIT", "PAST LIMIT"];
        let statement = format!("{} {}", verb.text, object.text).to_ascii_uppercase();
        let words = match (statement.as_str(), rest.len()) {
            ("DROP FIELD", _) if last.is("FIELD") || last.is(",") => return Some(self.fields()),
            ("DROP FIELD", _) if !self.is_in_source() => vec!["FROM"],
            ("ALTER DATABASE", 1) => vec!["RENAME TO"],
            _ if ["SHARD", "FUTURE", "PAST", "RENAME"].iter().any(|word| last.is(word)) => return None,
            ("ALTER RETENTION", 4) => [&options[..], &["DEFAULT", "RENAME TO"]].concat(),
            ("ALTER RETENTION" | "CREATE RETENTION", 4..) => [&options[..], &["DEFAULT", "INF"]].concat(),
            ("CREATE DATABASE", 2..) => [&options[..], &["NAME", "INF"]].concat(),
            _ => return None,
        };
        Some(keyword_candidates(&words))
    }

    /// Returns the keyword of the clause that contains the cursor.
    fn clause(&self) -> String {
        let clause_keywords = [
            "SELECT", "FROM", "INTO", "WHERE", "BY", "KEY", "LIMIT", "OFFSET", "SLIMIT", "SOFFSET", "ORDER",
            "HAVING",
        ];
        let found =
            self.preceding.iter().rev().find_map(|token| clause_keywords.iter().find(|word| token.is(word)));
        found.map(|word| (*word).to_owned()).unwrap_or_default()
    }

    fn is_in_source(&self) -> bool {
        matches!(self.clause().as_str(), "FROM" | "INTO")
    }

    fn expects_source(&self, last: &Token) -> bool {
        last.is("FROM") || last.is("INTO") || (last.is(",") && self.clause() == "FROM")
    }

    fn sources(&self) -> Vec<Candidate> {
        let mut candidates = name_candidates(
            self.catalog,
            NameList::Measurements { database: self.database() },
            "measurement",
        );
        candidates.extend(name_candidates(self.catalog, NameList::Databases, "database"));
        candidates
    }

    /// Offers retention policies after `db.`, and measurements after `db.rp.` or `rp.`.
    fn after_dot(&self) -> Vec<Candidate> {
        let parts: Vec<&Token> = self
            .preceding
            .iter()
            .rev()
            .take_while(|token| token.is(".") || token.is_name())
            .filter(|token| token.is_name())
            .collect();
        match parts.as_slice() {
            [qualifier] => {
                let qualifier = qualifier.name();
                let is_database =
                    self.catalog.names(NameList::Databases).iter().any(|database| database.text == qualifier);
                match is_database {
                    true => name_candidates(
                        self.catalog,
                        NameList::Policies { database: qualifier },
                        "retention policy",
                    ),
                    false => name_candidates(
                        self.catalog,
                        NameList::Measurements { database: self.database() },
                        "measurement",
                    ),
                }
            }
            [_, database, ..] => name_candidates(
                self.catalog,
                NameList::Measurements { database: database.name() },
                "measurement",
            ),
            [] => Vec::new(),
        }
    }

    /// Returns the database of the `ON` clause, or else of the first source, or else of the session.
    fn database(&self) -> String {
        let on_clause = self.tokens.windows(2).find(|pair| pair[0].is("ON") && pair[1].is_name());
        on_clause.map_or_else(|| self.source().0, |pair| pair[1].name())
    }

    /// Returns the database and measurement of the first source. The measurement is empty if the statement
    /// has no source yet.
    fn source(&self) -> (String, String) {
        let after =
            self.tokens.iter().position(|token| token.is("FROM")).map_or(self.tokens.len(), |at| at + 1);
        let path: Vec<&Token> =
            self.tokens[after..].iter().take_while(|token| token.is_name() || token.is(".")).collect();
        // Stop at a name that does not follow a dot, because it is not part of the source.
        let mut segments: Vec<String> = Vec::new();
        let mut was_name = false;
        for token in path {
            if token.is_name() && was_name {
                break;
            }
            was_name = token.is_name();
            if was_name {
                segments.push(token.name());
            }
        }
        let measurement = segments.last().cloned().unwrap_or_default();
        let has_database = segments.len() == 3
            || (segments.len() == 2
                && self
                    .catalog
                    .names(NameList::Databases)
                    .iter()
                    .any(|database| database.text == segments[0]));
        match has_database {
            true => (segments.swap_remove(0), measurement),
            false => (self.catalog.database(), measurement),
        }
    }

    fn tags(&self) -> Vec<Candidate> {
        let measurement = self.source().1;
        name_candidates(self.catalog, NameList::Tags { database: self.database(), measurement }, "tag")
    }

    fn fields(&self) -> Vec<Candidate> {
        let measurement = self.source().1;
        let fields = self.catalog.names(NameList::Fields { database: self.database(), measurement });
        fields
            .iter()
            .map(|name| candidate(quote_ident(&name.text), &format!("{} field", name.field_type)))
            .collect()
    }

    fn columns(&self, with_functions: bool) -> Vec<Candidate> {
        let mut candidates = self.fields();
        candidates.extend(self.tags());
        if with_functions {
            candidates
                .extend(function_candidates(|kind| !matches!(kind, "fill" | "empty windows" | "time zone")));
        }
        candidates.extend(keyword_candidates(&[
            "FROM",
            "AS",
            "INTO",
            "DISTINCT",
            "CASE WHEN",
            "WHEN",
            "THEN",
            "ELSE",
            "END",
        ]));
        candidates
    }

    fn condition(&self, last: &Token) -> Vec<Candidate> {
        let starts_operand = ["WHERE", "AND", "OR", "("].iter().any(|word| last.is(word));
        let is_comparison = last.kind == SpanKind::Operator && !last.is(")");
        if starts_operand || is_comparison {
            let mut candidates = vec![candidate("time", "timestamp")];
            candidates.extend(self.tags());
            candidates.extend(self.fields());
            candidates.extend([candidate("now()", "time"), candidate("date_part(", "calendar")]);
            return candidates;
        }
        keyword_candidates(&[
            "AND",
            "OR",
            "IN (",
            "NOT IN (",
            "GROUP BY",
            "ORDER BY time DESC",
            "LIMIT",
            "SLIMIT",
            "OFFSET",
        ])
    }

    fn is_in_order_by(&self) -> bool {
        self.preceding.windows(2).rfind(|pair| pair[1].is("BY")).is_some_and(|pair| pair[0].is("ORDER"))
    }

    fn order_by(&self, last: &Token) -> Vec<Candidate> {
        if !last.is("BY") && !last.is(",") {
            return keyword_candidates(&["DESC", "ASC", "LIMIT", "SLIMIT", "OFFSET"]);
        }
        let aliases = self.preceding.windows(2).filter(|pair| pair[0].is("AS"));
        let aliases = aliases.map(|pair| candidate(quote_ident(&pair[1].name()), "column"));
        [candidate("time", "timestamp")].into_iter().chain(aliases).chain(self.tags()).collect()
    }

    fn group_by(&self, last: &Token) -> Vec<Candidate> {
        if last.is("BY") || last.is(",") {
            let mut candidates = vec![candidate("time(", "windows"), candidate("*", "all tags")];
            candidates.extend(self.tags());
            candidates.push(candidate("date_part(", "calendar"));
            return candidates;
        }
        let mut candidates =
            function_candidates(|kind| matches!(kind, "empty windows" | "fill" | "time zone"));
        candidates.extend(keyword_candidates(&["HAVING", "ORDER BY time DESC", "LIMIT", "SLIMIT", "OFFSET"]));
        candidates
    }

    /// Offers tag values if the cursor follows `tag =` in a `WHERE` clause.
    fn tag_values(&self, last: &Token) -> Option<Vec<Candidate>> {
        let is_comparison = ["=", "!=", "<>"].iter().any(|operator| last.is(operator));
        let name = self.preceding.len().checked_sub(2).map(|at| &self.preceding[at])?;
        if !is_comparison || !(name.is_name() || name.kind == SpanKind::Keyword) || self.clause() != "WHERE" {
            return None;
        }
        let (database, measurement) = (self.database(), self.source().1);
        let tag = name.name();
        let tags = self
            .catalog
            .names(NameList::Tags { database: database.clone(), measurement: measurement.clone() });
        if !tags.iter().any(|tag_key| tag_key.text == tag) {
            return None;
        }
        let values = self.catalog.names(NameList::TagValues { database, measurement, tag });
        Some(values.iter().map(|name| candidate(quoted_value(&name.text), "value")).collect())
    }
}

fn candidate(text: impl Into<String>, kind: &str) -> Candidate {
    Candidate { text: text.into(), description: kind.to_owned() }
}

fn name_candidates(catalog: &Catalog, list: NameList, kind: &str) -> Vec<Candidate> {
    catalog.names(list).iter().map(|name| candidate(quote_ident(&name.text), kind)).collect()
}

fn keyword_candidates(words: &[&str]) -> Vec<Candidate> {
    words.iter().map(|word| candidate(*word, "keyword")).collect()
}

fn function_candidates(include: impl Fn(&str) -> bool) -> Vec<Candidate> {
    let fill_options = ["null", "none", "previous", "linear", "carry"];
    FUNCTIONS
        .iter()
        .filter(|(_, kind)| include(kind))
        .map(|(name, kind)| {
            candidate(if fill_options.contains(name) { (*name).to_owned() } else { format!("{name}(") }, kind)
        })
        .collect()
}

/// Returns the candidates that start with `prefix`, followed by the non-keywords that contain it. Keywords
/// are lowercased if the prefix starts with a lowercase letter.
fn matching(prefix: &str, candidates: Vec<Candidate>) -> Vec<Candidate> {
    let needle = prefix.trim_start_matches(['"', '\'']).to_lowercase();
    let starts_lowercase = prefix.starts_with(|first: char| first.is_lowercase());
    let (mut matches, mut substring_matches) = (Vec::new(), Vec::new());
    for mut candidate in candidates {
        let text = candidate.text.trim_start_matches(['"', '\'']).to_lowercase();
        if starts_lowercase && candidate.description == "keyword" {
            candidate.text = candidate.text.to_lowercase();
        }
        if text.starts_with(&needle) {
            matches.push(candidate);
        } else if !needle.is_empty() && text.contains(&needle) && candidate.description != "keyword" {
            substring_matches.push(candidate);
        }
    }
    matches.extend(substring_matches);
    let mut seen = std::collections::HashSet::new();
    matches.retain(|candidate| seen.insert(candidate.text.clone()));
    matches.truncate(CANDIDATES_MAX);
    matches
}

#[cfg(test)]
mod tests {
    use super::*;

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
        catalog.insert(
            NameList::Tags { database: database(), measurement: cpu() },
            &[("host", ""), ("region", "")],
        );
        catalog.insert(NameList::Fields { database: database(), measurement: cpu() }, &[("usage", "float")]);
        let values = NameList::TagValues { database: database(), measurement: cpu(), tag: "host".into() };
        catalog.insert(values, &[("it's", ""), ("web1", "")]);
        catalog
    }

    /// Checks the leading candidates for `line`, in which `|` marks the cursor.
    fn check(line: &str, expected: &[&str]) {
        let cursor = line.find('|').unwrap();
        let completion = complete(&line.replace('|', ""), cursor, &catalog());
        let texts: Vec<&str> =
            completion.candidates.iter().map(|candidate| candidate.text.as_str()).collect();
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
        check("ALTER RETENTION POLICY r ON d FU|", &["FUTURE LIMIT"]);
    }

    #[test]
    fn keywords_match_the_typed_case() {
        check("sel|", &["select"]);
        check("SH|", &["SHOW"]);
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
}
