//! Formats syntax nodes as canonical text that parses back to an equal node.
//!
//! The output matches InfluxDB's except where that loses information: numbers keep all their digits, with at
//! least three decimals. Passwords of users and URLs are always redacted.

use std::fmt::{Display, Formatter, Result, Write};

use super::ast::*;
use super::duration::{SECOND, format_duration, format_duration_go, in_largest_unit};
use super::redact::redact_destination;
use super::scanner::{is_name_char, is_name_start};
use super::token::Token;

/// Double-quotes `name` if it is a keyword or not a bare identifier.
pub fn quote_ident(name: &str) -> String {
    if is_bare(name) { name.to_string() } else { quoted(name, '"') }
}

fn write_ident(f: &mut Formatter<'_>, name: &str) -> Result {
    if is_bare(name) { f.write_str(name) } else { f.write_str(&quoted(name, '"')) }
}

fn is_bare(name: &str) -> bool {
    name.starts_with(is_name_start) && name.chars().all(is_name_char) && Token::keyword(name).is_none()
}

/// Returns `text` as a single-quoted string literal.
pub fn quote_string(text: &str) -> String {
    quoted(text, '\'')
}

fn quoted(text: &str, quote: char) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push(quote);
    for char in text.chars() {
        match char {
            '\n' => out.push_str("\\n"),
            '\\' => out.push_str("\\\\"),
            char if char == quote => {
                out.push('\\');
                out.push(char);
            }
            char => out.push(char),
        }
    }
    out.push(quote);
    out
}

/// Formats a qualified name, quoting every segment before the last.
pub(super) fn quote_segments(segments: &[String]) -> String {
    let last = segments.len().saturating_sub(1);
    let quote = |(at, segment): (usize, &String)| match segment.as_str() {
        "" if at != 0 && at != last => String::new(),
        segment if at == last => quote_ident(segment),
        segment => quoted(segment, '"'),
    };
    segments.iter().enumerate().map(quote).collect::<Vec<_>>().join(".")
}

fn write_list(f: &mut Formatter<'_>, items: impl IntoIterator<Item: Display>) -> Result {
    for (at, item) in items.into_iter().enumerate() {
        if at > 0 {
            f.write_str(", ")?;
        }
        item.fmt(f)?;
    }
    Ok(())
}

fn write_clause<T: Display>(f: &mut Formatter<'_>, prefix: &str, items: &[T]) -> Result {
    if items.is_empty() {
        return Ok(());
    }
    f.write_str(prefix)?;
    write_list(f, items)
}

fn write_on_clause(f: &mut Formatter<'_>, database: &Option<String>) -> Result {
    match database {
        Some(database) => write!(f, " ON {}", quote_ident(database)),
        None => Ok(()),
    }
}

fn write_limit_clauses(f: &mut Formatter<'_>, counts: &[(&str, u64)]) -> Result {
    for (keyword, count) in counts {
        if *count > 0 {
            write!(f, " {keyword} {count}")?;
        }
    }
    Ok(())
}

impl Display for Query {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        for (at, statement) in self.statements.iter().enumerate() {
            if at > 0 {
                f.write_str(";\n")?;
            }
            statement.fmt(f)?;
        }
        Ok(())
    }
}

impl Display for Statement {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Select(select) => select.fmt(f),
            Self::Explain(explain) => {
                let keyword = match explain.kind {
                    ExplainKind::Plan => "",
                    ExplainKind::Analyze => "ANALYZE ",
                    ExplainKind::Estimate => "ESTIMATE ",
                };
                write!(f, "EXPLAIN {keyword}{}", explain.select)
            }
            Self::Delete(delete) => {
                f.write_str("DELETE")?;
                write_clause(f, " FROM ", &delete.sources)?;
                write_clause(f, " WHERE ", delete.condition.as_slice())
            }
            Self::DropSeries(drop) => {
                f.write_str("DROP SERIES")?;
                write_clause(f, " FROM ", &drop.sources)?;
                write_clause(f, " WHERE ", drop.condition.as_slice())
            }
            Self::DropField { fields, measurement } => {
                f.write_str("DROP FIELD ")?;
                write_list(f, fields.iter().map(|field| quote_ident(field)))?;
                write!(f, " FROM {}", quote_ident(measurement))
            }
            Self::DropMeasurement { name } => write!(f, "DROP MEASUREMENT {}", quote_ident(name)),
            Self::DropShard { id } => write!(f, "DROP SHARD {id}"),
            Self::DropLoss { id: Some(id) } => write!(f, "DROP LOSS {id}"),
            Self::DropLoss { id: None } => f.write_str("DROP LOSS ALL"),
            Self::DropServer { id } => write!(f, "DROP SERVER {id}"),
            Self::CreateDatabase(create) => create.fmt(f),
            Self::RenameDatabase { name, new_name } => {
                write!(f, "ALTER DATABASE {} RENAME TO {}", quote_ident(name), quote_ident(new_name))
            }
            Self::SetSeriesLimit { database, max } => {
                write!(f, "ALTER DATABASE {} SERIES LIMIT {max}", quote_ident(database))
            }
            Self::RenameRetentionPolicy { name, database, new_name } => {
                let [name, database, new_name] = [name, database, new_name].map(|name| quote_ident(name));
                write!(f, "ALTER RETENTION POLICY {name} ON {database} RENAME TO {new_name}")
            }
            Self::DropDatabase { name } => write!(f, "DROP DATABASE {}", quote_ident(name)),
            Self::CreateRetentionPolicy(create) => create.fmt(f),
            Self::AlterRetentionPolicy(alter) => alter.fmt(f),
            Self::DropRetentionPolicy { name, database } => {
                write!(f, "DROP RETENTION POLICY {} ON {}", quote_ident(name), quote_ident(database))
            }
            Self::CreateContinuousQuery(create) => create.fmt(f),
            Self::DropContinuousQuery { name, database } => {
                write!(f, "DROP CONTINUOUS QUERY {} ON {}", quote_ident(name), quote_ident(database))
            }
            Self::CreateSubscription(create) => {
                write!(
                    f,
                    "CREATE SUBSCRIPTION {} ON {}.{} DESTINATIONS {} ",
                    quote_ident(&create.name),
                    quote_ident(&create.database),
                    quote_ident(&create.retention_policy),
                    create.mode.name()
                )?;
                write_list(f, create.destinations.iter().map(|url| quote_string(&redact_destination(url))))?;
                f.write_str(if create.is_durable { " DURABLE" } else { "" })
            }
            Self::AlterSubscription(alter) => {
                let [name, database, policy] =
                    [&alter.name, &alter.database, &alter.retention_policy].map(|name| quote_ident(name));
                write!(f, "ALTER SUBSCRIPTION {name} ON {database}.{policy} DESTINATIONS ALL ")?;
                write_list(f, alter.destinations.iter().map(|url| quote_string(&redact_destination(url))))
            }
            Self::DropSubscription { name, database, retention_policy } => {
                let [name, database, policy] =
                    [name, database, retention_policy].map(|name| quote_ident(name));
                write!(f, "DROP SUBSCRIPTION {name} ON {database}.{policy}")
            }
            Self::CreateUser { name, admin, .. } => {
                write!(f, "CREATE USER {} WITH PASSWORD [REDACTED]", quote_ident(name))?;
                f.write_str(if *admin { " WITH ALL PRIVILEGES" } else { "" })
            }
            Self::DropUser { name } => write!(f, "DROP USER {}", quote_ident(name)),
            Self::SetPassword { name, .. } => {
                write!(f, "SET PASSWORD FOR {} = [REDACTED]", quote_ident(name))
            }
            Self::Grant { privilege, database, user } => {
                write!(f, "GRANT {} ON {} TO {}", privilege.name(), quote_ident(database), quote_ident(user))
            }
            Self::GrantAdmin { user } => write!(f, "GRANT ALL PRIVILEGES TO {}", quote_ident(user)),
            Self::Revoke { privilege, database, user } => {
                write!(
                    f,
                    "REVOKE {} ON {} FROM {}",
                    privilege.name(),
                    quote_ident(database),
                    quote_ident(user)
                )
            }
            Self::RevokeAdmin { user } => write!(f, "REVOKE ALL PRIVILEGES FROM {}", quote_ident(user)),
            Self::CreateToken { name, user, duration } => {
                write!(f, "CREATE TOKEN {} FOR {}", quote_ident(name), quote_ident(user))?;
                write_clause(f, " WITH DURATION ", duration.map(format_duration).as_slice())
            }
            Self::DropToken { name, user } => {
                write!(f, "DROP TOKEN {} FOR {}", quote_ident(name), quote_ident(user))
            }
            Self::ShowTokens { user: None } => f.write_str("SHOW TOKENS"),
            Self::ShowTokens { user: Some(user) } => write!(f, "SHOW TOKENS FOR {}", quote_ident(user)),
            Self::ShowUsers => f.write_str("SHOW USERS"),
            Self::ShowGrants { user } => write!(f, "SHOW GRANTS FOR {}", quote_ident(user)),
            Self::ShowDatabases => f.write_str("SHOW DATABASES"),
            Self::ShowRetentionPolicies { database } => {
                f.write_str("SHOW RETENTION POLICIES")?;
                write_on_clause(f, database)
            }
            Self::ShowMeasurements(show) => show.fmt(f),
            Self::ShowSeries(show) => {
                f.write_str("SHOW SERIES")?;
                write_on_clause(f, &show.database)?;
                write_clause(f, " FROM ", &show.sources)?;
                write_clause(f, " WHERE ", show.condition.as_slice())?;
                write_clause(f, " ORDER BY ", &show.sort_fields)?;
                write_limit_clauses(f, &[("LIMIT", show.limit), ("OFFSET", show.offset)])
            }
            Self::ShowTagKeys(show) => {
                f.write_str("SHOW TAG KEYS")?;
                write_on_clause(f, &show.database)?;
                write_clause(f, " FROM ", &show.sources)?;
                write_clause(f, " WITH KEY ", show.keys.as_slice())?;
                write_clause(f, " WHERE ", show.condition.as_slice())?;
                write_clause(f, " ORDER BY ", &show.sort_fields)?;
                write_limit_clauses(f, &[("LIMIT", show.limit), ("OFFSET", show.offset)])?;
                write_limit_clauses(f, &[("SLIMIT", show.slimit), ("SOFFSET", show.soffset)])
            }
            Self::ShowTagValues(show) => {
                f.write_str("SHOW TAG VALUES")?;
                write_on_clause(f, &show.database)?;
                write_clause(f, " FROM ", &show.sources)?;
                write!(f, " WITH KEY {}", show.keys)?;
                write_clause(f, " WHERE ", show.condition.as_slice())?;
                write_clause(f, " ORDER BY ", &show.sort_fields)?;
                write_limit_clauses(f, &[("LIMIT", show.limit), ("OFFSET", show.offset)])
            }
            Self::ShowFieldKeys(show) => {
                f.write_str("SHOW FIELD KEYS")?;
                write_on_clause(f, &show.database)?;
                write_clause(f, " FROM ", &show.sources)?;
                write_clause(f, " ORDER BY ", &show.sort_fields)?;
                write_limit_clauses(f, &[("LIMIT", show.limit), ("OFFSET", show.offset)])
            }
            Self::ShowCardinality(show) => show.fmt(f),
            Self::ShowSeriesLimits => f.write_str("SHOW SERIES LIMITS"),
            Self::ShowDatabaseUsage => f.write_str("SHOW DATABASE USAGE"),
            Self::ShowMeasurementUsage { database } => {
                f.write_str("SHOW MEASUREMENT USAGE")?;
                write_on_clause(f, database)
            }
            Self::ShowUserUsage => f.write_str("SHOW USER USAGE"),
            Self::ShowContinuousQueries => f.write_str("SHOW CONTINUOUS QUERIES"),
            Self::ShowSubscriptions => f.write_str("SHOW SUBSCRIPTIONS"),
            Self::ShowSubscriptionBacklog => f.write_str("SHOW SUBSCRIPTION BACKLOG"),
            Self::ShowShards => f.write_str("SHOW SHARDS"),
            Self::ShowShardGroups => f.write_str("SHOW SHARD GROUPS"),
            Self::ShowReplication => f.write_str("SHOW REPLICATION"),
            Self::ShowLoss => f.write_str("SHOW LOSS"),
            Self::ShowProblems => f.write_str("SHOW PROBLEMS"),
            Self::ShowServers => f.write_str("SHOW SERVERS"),
            Self::ShowStats { module: None } => f.write_str("SHOW STATS"),
            Self::ShowStats { module: Some(module) } => write!(f, "SHOW STATS FOR {}", quote_string(module)),
            Self::ShowDiagnostics { module: None } => f.write_str("SHOW DIAGNOSTICS"),
            Self::ShowDiagnostics { module: Some(module) } => {
                write!(f, "SHOW DIAGNOSTICS FOR {}", quote_string(module))
            }
            Self::ShowQueries { is_full: false } => f.write_str("SHOW QUERIES"),
            Self::ShowQueries { is_full: true } => f.write_str("SHOW FULL QUERIES"),
            Self::ShowRejects { database } => {
                f.write_str("SHOW REJECTS")?;
                write_on_clause(f, database)
            }
            Self::KillQuery { id, host } => {
                write!(f, "KILL QUERY {id}")?;
                write_on_clause(f, host)
            }
        }
    }
}

impl Display for SelectStatement {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_clause(f, "SELECT ", &self.fields)?;
        if let Some(target) = &self.target {
            write!(f, " INTO {}", target.measurement)?;
        }
        write_clause(f, " FROM ", &self.sources)?;
        write_clause(f, " WHERE ", self.condition.as_slice())?;
        write_clause(f, " GROUP BY ", &self.dimensions)?;
        write_clause(f, if self.dimensions.is_empty() { " GROUP BY " } else { ", " }, &self.computed_tags)?;
        match self.fill {
            Fill::Null => {}
            Fill::None => f.write_str(" fill(none)")?,
            Fill::Integer(integer) => write!(f, " fill({integer})")?,
            Fill::Number(number) if number.fract() == 0.0 => write!(f, " fill({number:.1})")?,
            Fill::Number(number) => write!(f, " fill({number})")?,
            Fill::Previous => f.write_str(" fill(previous)")?,
            Fill::Linear => f.write_str(" fill(linear)")?,
            Fill::Carry { max_age: None } => f.write_str(" fill(carry)")?,
            Fill::Carry { max_age: Some(age) } => write!(f, " fill(carry, {})", format_duration(age))?,
        }
        write_clause(f, " HAVING ", self.having.as_slice())?;
        write_clause(f, " ORDER BY ", &self.sort_fields)?;
        write_limit_clauses(f, &[("LIMIT", self.limit), ("OFFSET", self.offset)])?;
        write_clause(f, " SORDER BY ", &self.series_order)?;
        write_limit_clauses(f, &[("SLIMIT", self.slimit), ("SOFFSET", self.soffset)])?;
        match &self.time_zone {
            Some(name) => write!(f, " TZ({})", quote_string(name)),
            None => Ok(()),
        }
    }
}

impl Display for Field {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        self.expr.fmt(f)?;
        match &self.alias {
            _ if self.keeps_names() => f.write_str(" AS *"),
            Some(alias) => write!(f, " AS {}", quote_ident(alias)),
            None => Ok(()),
        }
    }
}

impl Display for SeriesSortField {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{} {}", self.expr, if self.ascending { "ASC" } else { "DESC" })
    }
}

impl Display for Dimension {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        self.expr.fmt(f)
    }
}

impl Display for Source {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Measurement(measurement) => measurement.fmt(f),
            Self::Subquery(select) => write!(f, "({select})"),
        }
    }
}

impl Display for Measurement {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        if let Some(database) = &self.database {
            write!(f, "{}.", quote_ident(database))?;
        }
        if let Some(policy) = &self.retention_policy {
            write_ident(f, policy)?;
        }
        if self.database.is_some() || self.retention_policy.is_some() {
            f.write_char('.')?;
        }
        match &self.name {
            MeasurementName::Name(name) => write_ident(f, name),
            MeasurementName::Regex(regex) => regex.fmt(f),
            MeasurementName::BackReference => f.write_str(":MEASUREMENT"),
        }
    }
}

impl Display for SortField {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        if let Some(name) = &self.name {
            write!(f, "{} ", VarRef { name: name.clone(), data_type: self.data_type })?;
        }
        f.write_str(if self.ascending { "ASC" } else { "DESC" })
    }
}

impl Display for Regex {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "/{}/", self.pattern.replace('/', "\\/"))
    }
}

impl Display for VarRef {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_ident(f, &self.name)?;
        match self.data_type {
            Some(data_type) => write!(f, "::{}", data_type.name()),
            None => Ok(()),
        }
    }
}

impl Display for Call {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match (self.name.as_str(), self.args.as_slice()) {
            (CASE, arguments) => return write_case(f, arguments),
            (CAST, [value, Expr::String(kind)]) => return write!(f, "CAST({value} AS {kind})"),
            (IS_NULL, [value]) => return write!(f, "{value} IS NULL"),
            _ => {}
        }
        // `distinct` is a keyword that may begin a call.
        if self.name == "distinct" {
            f.write_str(&self.name)?;
        } else {
            write_ident(f, &self.name)?;
        }
        f.write_char('(')?;
        write_list(f, &self.args)?;
        f.write_char(')')
    }
}

fn write_case(f: &mut Formatter<'_>, arguments: &[Expr]) -> Result {
    if arguments.is_empty() {
        return f.write_str("NULL");
    }
    f.write_str("CASE")?;
    let (branches, default) = arguments.as_chunks();
    for [condition, value] in branches {
        write!(f, " WHEN {condition} THEN {value}")?;
    }
    write_clause(f, " ELSE ", default)?;
    f.write_str(" END")
}

impl Display for Expr {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::VarRef(var) => var.fmt(f),
            Self::Call(call) => call.fmt(f),
            Self::Binary(binary) => match (binary.left.arguments_of(IS_NULL), &binary.right) {
                (Some([value]), Self::Boolean(true)) => write!(f, "{value} IS NULL"),
                (Some([value]), Self::Boolean(false)) => write!(f, "{value} IS NOT NULL"),
                _ => {
                    binary.left.fmt(f)?;
                    [" ", binary.op.symbol(), " "].into_iter().try_for_each(|text| f.write_str(text))?;
                    binary.right.fmt(f)
                }
            },
            Self::Paren(inner) => write!(f, "({inner})"),
            Self::Wildcard(WildcardKind::All) => f.write_char('*'),
            Self::Wildcard(WildcardKind::Field) => f.write_str("*::field"),
            Self::Wildcard(WildcardKind::Tag) => f.write_str("*::tag"),
            Self::Regex(regex) => regex.fmt(f),
            Self::Distinct(name) => write!(f, "DISTINCT {}", quote_ident(name)),
            Self::Number(number) => {
                let text = number.to_string();
                let digits = text.split_once('.').map_or(0, |(_, digits)| digits.len());
                if digits < 3 { write!(f, "{number:.3}") } else { f.write_str(&text) }
            }
            Self::Integer(integer) => write!(f, "{integer}"),
            Self::Unsigned(unsigned) => write!(f, "{unsigned}"),
            Self::String(text) => f.write_str(&quote_string(text)),
            Self::Boolean(boolean) => write!(f, "{boolean}"),
            Self::Duration(duration) => {
                let (count, unit) = in_largest_unit(*duration);
                write!(f, "{count}")?;
                f.write_str(unit)
            }
            Self::Months(months) if months % 12 == 0 => write!(f, "{}y", months / 12),
            Self::Months(months) => write!(f, "{months}mo"),
            Self::Time(nanoseconds) => write!(f, "'{}'", rfc3339(*nanoseconds)),
        }
    }
}

/// Formats a timestamp as `2006-01-02T15:04:05.999999999Z`, without trailing zeros in the fraction.
pub fn rfc3339(nanoseconds: i64) -> String {
    let time = chrono::DateTime::from_timestamp_nanos(nanoseconds);
    let date_time = time.format("%Y-%m-%dT%H:%M:%S").to_string();
    let fraction = nanoseconds.rem_euclid(SECOND);
    if fraction == 0 {
        return format!("{date_time}Z");
    }
    format!("{date_time}.{}Z", format!("{fraction:09}").trim_end_matches('0'))
}

impl Display for ShowMeasurements {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("SHOW MEASUREMENTS")?;
        if let Some(on) = &self.on {
            write!(f, " ON {}", on.database)?;
            if let Some(policy) = &on.retention_policy {
                write!(f, ".{policy}")?;
            }
        }
        if let Some(source) = &self.source {
            let operator = if matches!(source.name, MeasurementName::Regex(_)) { "=~" } else { "=" };
            write!(f, " WITH MEASUREMENT {operator} {source}")?;
        }
        write_clause(f, " WHERE ", self.condition.as_slice())?;
        write_clause(f, " ORDER BY ", &self.sort_fields)?;
        write_limit_clauses(f, &[("LIMIT", self.limit), ("OFFSET", self.offset)])
    }
}

impl Display for NameOrAll {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Name(name) => write_ident(f, name),
            Self::All => f.write_char('*'),
        }
    }
}

impl Display for TagKeyMatch {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Equal(key) => write!(f, "= {}", quote_ident(key)),
            Self::NotEqual(key) => write!(f, "!= {}", quote_ident(key)),
            Self::Matches(regex) => write!(f, "=~ {regex}"),
            Self::NotMatches(regex) => write!(f, "!~ {regex}"),
            Self::In(keys) => {
                f.write_str("IN (")?;
                write_list(f, keys.iter().map(|key| quote_ident(key)))?;
                f.write_char(')')
            }
        }
    }
}

impl Display for ShowCardinality {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let subject = match &self.subject {
            CardinalitySubject::Series => "SERIES",
            CardinalitySubject::Measurement => "MEASUREMENT",
            CardinalitySubject::TagKey => "TAG KEY",
            CardinalitySubject::TagValues(_) => "TAG VALUES",
            CardinalitySubject::FieldKey => "FIELD KEY",
        };
        write!(f, "SHOW {subject}{} CARDINALITY", if self.exact { " EXACT" } else { "" })?;
        write_on_clause(f, &self.database)?;
        write_clause(f, " FROM ", &self.sources)?;
        if let CardinalitySubject::TagValues(keys) = &self.subject {
            write!(f, " WITH KEY {keys}")?;
        }
        write_clause(f, " WHERE ", self.condition.as_slice())?;
        write_clause(f, " GROUP BY ", &self.dimensions)?;
        write_limit_clauses(f, &[("LIMIT", self.limit), ("OFFSET", self.offset)])
    }
}

/// Formats a CREATE DATABASE duration. Whole seconds use Go's style (`1h0m0s`), as in InfluxDB. Other
/// durations use InfluxQL's (`1500ms`), because the parser rejects Go's fractions (`1.5s`).
fn database_duration(nanoseconds: i64) -> String {
    if nanoseconds % SECOND == 0 { format_duration_go(nanoseconds) } else { format_duration(nanoseconds) }
}

impl Display for CreateDatabase {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "CREATE DATABASE {}", quote_ident(&self.name))?;
        let Some(policy) = &self.retention_policy else { return Ok(()) };
        f.write_str(" WITH")?;
        if let Some(duration) = policy.duration {
            write!(f, " DURATION {}", database_duration(duration))?;
        }
        if let Some(replication) = policy.replication {
            write!(f, " REPLICATION {replication}")?;
        }
        // WITH needs at least one option, so print a zero shard duration if there is no other.
        let is_only_option = policy.duration.is_none()
            && policy.replication.is_none()
            && policy.name.is_none()
            && policy.limits.is_empty();
        if policy.shard_duration > 0 || is_only_option {
            write!(f, " SHARD DURATION {}", database_duration(policy.shard_duration))?;
        }
        write!(f, "{}", policy.limits)?;
        match &policy.name {
            Some(name) => write!(f, " NAME {}", quote_ident(name)),
            None => Ok(()),
        }
    }
}

/// Formats each option with a leading space.
impl Display for WriteLimitOptions {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        for (word, limit) in [("FUTURE", self.future), ("PAST", self.past)] {
            if let Some(limit) = limit {
                write!(f, " {word} LIMIT {}", format_duration(limit))?;
            }
        }
        Ok(())
    }
}

impl Display for CreateRetentionPolicy {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let duration = format_duration(self.duration);
        let (name, database) = (quote_ident(&self.name), quote_ident(&self.database));
        write!(f, "CREATE RETENTION POLICY {name} ON {database} DURATION {duration}")?;
        write!(f, " REPLICATION {}", self.replication)?;
        if self.shard_duration > 0 {
            write!(f, " SHARD DURATION {}", format_duration(self.shard_duration))?;
        }
        write!(f, "{}{}", if self.default { " DEFAULT" } else { "" }, self.limits)
    }
}

impl Display for AlterRetentionPolicy {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "ALTER RETENTION POLICY {} ON {}", quote_ident(&self.name), quote_ident(&self.database))?;
        if let Some(duration) = self.duration {
            write!(f, " DURATION {}", format_duration(duration))?;
        }
        if let Some(replication) = self.replication {
            write!(f, " REPLICATION {replication}")?;
        }
        if let Some(duration) = self.shard_duration {
            write!(f, " SHARD DURATION {}", format_duration(duration))?;
        }
        write!(f, "{}{}", if self.default { " DEFAULT" } else { "" }, self.limits)
    }
}

impl Display for CreateContinuousQuery {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "CREATE CONTINUOUS QUERY {} ON {}", quote_ident(&self.name), quote_ident(&self.database))?;
        if self.resample_every > 0 || self.resample_for > 0 {
            f.write_str(" RESAMPLE")?;
        }
        if self.resample_every > 0 {
            write!(f, " EVERY {}", format_duration(self.resample_every))?;
        }
        if self.resample_for > 0 {
            write!(f, " FOR {}", format_duration(self.resample_for))?;
        }
        write!(f, " BEGIN {} END", self.select)
    }
}
