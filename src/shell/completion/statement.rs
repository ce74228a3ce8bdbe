//! Completes InfluxQL statements.
//!
//! A source is an item of a `FROM` or `INTO` clause: a measurement, optionally qualified as
//! `db.rp.measurement`.

use tidemark_influxql::spans::{SpanKind, keywords};
use tidemark_influxql::{quote_ident, quote_string};

use super::candidates::{
    Candidate, Completion, candidate, function_candidates, keyword_candidates, matching, name_candidates,
};
use super::token::{Token, is_unfinished, statement_start, tokenize};
use super::vocabulary::{
    AFTER_CREATE, AFTER_DROP, AFTER_SHOW, AFTER_SOURCE, CAST_TYPES, DATE_UNITS, SCALARS, STATEMENTS,
};
use crate::catalog::{Catalog, NameList};
use crate::words::COMMANDS;

/// Completes the statement that contains the cursor.
pub(super) fn complete_statement(line: &str, cursor: usize, catalog: &Catalog) -> Completion {
    let start = statement_start(&line[..cursor]);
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

/// Returns whether an operand must follow `token`.
fn expects_operand(token: &Token) -> bool {
    ["SELECT", "WHERE", "BY", "AND", "OR"].iter().any(|word| token.is(word))
        || token.kind == SpanKind::Operator && !token.is(")")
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
                "GRANT" | "REVOKE" => return keyword_candidates(&["READ", "WRITE", "APPEND", "ALL"]),
                "EXPLAIN" => return keyword_candidates(&["ANALYZE", "SELECT"]),
                "ALTER" => return keyword_candidates(&["RETENTION POLICY", "DATABASE", "SUBSCRIPTION"]),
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
        if let Some(candidates) = self.fixed_operands() {
            return candidates;
        }
        match self.clause().as_str() {
            "SELECT" => self.columns(&["FROM", "AS", "INTO", "DISTINCT"]),
            "HAVING" => self.columns(&["AND", "OR", "ORDER BY", "SORDER BY", "LIMIT", "SLIMIT"]),
            "BY" if self.is_in_by("ORDER") => self.order_by(last),
            "BY" if self.is_in_by("SORDER") => self.series_order(last),
            "WHERE" => self.condition(last),
            "BY" => self.group_by(last),
            "KEY" => self.tags(),
            "FROM" => keyword_candidates(&AFTER_SOURCE),
            _ => keywords().map(|word| candidate(word, "keyword")).collect(),
        }
    }

    /// Completes `DROP FIELD`, renames, subscriptions, and the options of a retention policy.
    fn schema_change(&self, last: &Token) -> Option<Vec<Candidate>> {
        let [verb, object, rest @ ..] = self.preceding else { return None };
        let options = ["DURATION", "REPLICATION", "SHARD DURATION", "FUTURE LIMIT", "PAST LIMIT"];
        let statement = format!("{} {}", verb.text, object.text).to_ascii_uppercase();
        let words = match (statement.as_str(), rest.len()) {
            ("DROP FIELD", _) if last.is("FIELD") || last.is(",") => return Some(self.fields()),
            ("DROP FIELD", _) if !self.is_in_source() => vec!["FROM"],
            ("SHOW SUBSCRIPTION", 0) => vec!["BACKLOG"],
            ("CREATE SUBSCRIPTION", _) if last.kind == SpanKind::String => vec!["DURABLE"],
            ("ALTER DATABASE", 1) => vec!["RENAME TO", "SERIES LIMIT"],
            _ if ["SHARD", "FUTURE", "PAST", "RENAME"].iter().any(|word| last.is(word)) => return None,
            ("ALTER RETENTION", 4) => [&options[..], &["DEFAULT", "RENAME TO"]].concat(),
            ("ALTER RETENTION" | "CREATE RETENTION", 4..) => [&options[..], &["DEFAULT", "INF"]].concat(),
            ("CREATE DATABASE", 2..) => [&options[..], &["NAME", "INF"]].concat(),
            _ => return None,
        };
        Some(keyword_candidates(&words))
    }

    /// Completes the places in an expression where only a few words can follow.
    fn fixed_operands(&self) -> Option<Vec<Candidate>> {
        let [.., previous, last] = self.preceding else { return None };
        let is_in = |function| self.enclosing_call().is_some_and(|name| name.is(function));
        Some(match last.text.to_ascii_uppercase().as_str() {
            "IS" if !expects_operand(previous) => keyword_candidates(&["NULL", "NOT NULL"]),
            "NOT" if previous.is("IS") => keyword_candidates(&["NULL"]),
            "SORDER" if !expects_operand(previous) || previous.is("*") => keyword_candidates(&["BY"]),
            "AS" if is_in("cast") => CAST_TYPES.map(|name| candidate(name, "type")).into(),
            "AS" if self.clause() == "SELECT" && previous.is(")") => {
                [candidate("*", "keep field names")].into_iter().chain(self.fields()).collect()
            }
            "AS" if self.clause() == "BY" => self.tags(),
            "(" if is_in("date_trunc") => DATE_UNITS.map(|unit| candidate(quote_string(unit), "unit")).into(),
            _ => return None,
        })
    }

    /// Returns the token before the innermost open parenthesis.
    fn enclosing_call(&self) -> Option<&Token> {
        let mut depth = 0;
        let open = self.preceding.windows(2).rfind(|pair| {
            depth += i32::from(pair[1].is(")")) - i32::from(pair[1].is("("));
            depth < 0
        });
        open.map(|pair| &pair[0])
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

    fn columns(&self, clause_keywords: &[&str]) -> Vec<Candidate> {
        let mut candidates = self.fields();
        candidates.extend(self.tags());
        candidates
            .extend(function_candidates(|kind| !matches!(kind, "fill" | "empty windows" | "time zone")));
        candidates.extend([candidate("time", "timestamp"), candidate("now()", "time")]);
        candidates.extend(keyword_candidates(clause_keywords));
        candidates.extend(keyword_candidates(&[
            "CASE WHEN",
            "WHEN",
            "THEN",
            "ELSE",
            "END",
            "IS NULL",
            "IS NOT NULL",
        ]));
        candidates
    }

    fn condition(&self, last: &Token) -> Vec<Candidate> {
        if expects_operand(last) {
            let mut candidates = vec![candidate("time", "timestamp")];
            candidates.extend(self.tags());
            candidates.extend(self.fields());
            candidates.push(candidate("now()", "time"));
            candidates.extend(SCALARS.map(|call| candidate(call, "transformation")));
            return candidates;
        }
        keyword_candidates(&[
            "AND",
            "OR",
            "IN (",
            "NOT IN (",
            "IS NULL",
            "IS NOT NULL",
            "GROUP BY",
            "ORDER BY time DESC",
            "LIMIT",
            "SLIMIT",
            "OFFSET",
        ])
    }

    /// Returns whether the last `BY` follows `keyword`.
    fn is_in_by(&self, keyword: &str) -> bool {
        self.preceding.windows(2).rfind(|pair| pair[1].is("BY")).is_some_and(|pair| pair[0].is(keyword))
    }

    fn order_by(&self, last: &Token) -> Vec<Candidate> {
        if !last.is("BY") && !last.is(",") {
            return keyword_candidates(&["DESC", "ASC", "LIMIT", "SLIMIT", "OFFSET", "SORDER BY"]);
        }
        let aliases = self.preceding.windows(2).filter(|pair| pair[0].is("AS"));
        let aliases = aliases.map(|pair| candidate(quote_ident(&pair[1].name()), "column"));
        [candidate("time", "timestamp")].into_iter().chain(aliases).chain(self.tags()).collect()
    }

    fn series_order(&self, last: &Token) -> Vec<Candidate> {
        match expects_operand(last) {
            true => self.columns(&[]),
            false => keyword_candidates(&["DESC", "ASC", "SLIMIT", "SOFFSET", "LIMIT"]),
        }
    }

    fn group_by(&self, last: &Token) -> Vec<Candidate> {
        let call = self.enclosing_call().filter(|name| name.is_name());
        if call.is_some_and(|name| !["time", "fill", "tz"].iter().any(|clause| name.is(clause))) {
            return self.columns(&["AS"]);
        }
        if last.is("BY") || last.is(",") {
            let mut candidates = vec![candidate("time(", "windows"), candidate("*", "all tags")];
            candidates.extend(self.tags());
            candidates.extend(SCALARS.map(|call| candidate(call, "transformation")));
            candidates.extend(self.fields());
            return candidates;
        }
        let mut candidates =
            function_candidates(|kind| matches!(kind, "empty windows" | "fill" | "time zone"));
        candidates.extend(keyword_candidates(&[
            "AS",
            "HAVING",
            "ORDER BY time DESC",
            "SORDER BY",
            "LIMIT",
            "SLIMIT",
            "OFFSET",
        ]));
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
        Some(values.iter().map(|name| candidate(quote_string(&name.text), "value")).collect())
    }
}
