//! Applies a request's default database and retention policy to a statement.
//!
//! No other module applies these defaults. Authorization and execution both take the [`ResolvedStatement`],
//! so they cannot disagree about which database a name means. Resolution reads no metadata, so a resolved
//! name may not exist.

use super::ast::{Measurement, NameOrAll, SelectStatement, ShowOn, Source, Statement};

/// The longest name of a database or a retention policy, as in InfluxDB.
pub const NAME_BYTES_MAX: usize = 255;

/// Truncates an overlong name to just over [`NAME_BYTES_MAX`], so that copies of it stay small. The result is
/// still too long to match an existing name.
pub fn bounded_name(name: &str) -> &str {
    &name[..name.ceil_char_boundary(name.len().min(NAME_BYTES_MAX + 1))]
}

/// A statement together with the databases that it refers to.
#[derive(Debug, Clone)]
pub struct ResolvedStatement {
    original: Statement,
    statement: Statement,
    database: String,
    retention_policy: String,
}

impl ResolvedStatement {
    /// Resolves `original` using the request's `database` and `retention_policy`. Either may be empty.
    pub fn new(original: Statement, database: &str, retention_policy: &str) -> Self {
        // Both names are copied into every statement and source before the request is authorized, so their
        // length must be bounded.
        let database = bounded_name(named_database(&original).unwrap_or(database)).to_owned();
        let retention_policy = bounded_name(retention_policy);
        let mut statement = original.clone();
        qualify_statement(&mut statement, &database, retention_policy);
        Self { original, statement, database, retention_policy: retention_policy.to_owned() }
    }

    /// Returns the statement as the client wrote it, for messages and logs.
    pub fn original(&self) -> &Statement {
        &self.original
    }

    /// Returns the statement to authorize and execute.
    ///
    /// If the statement lets a measurement name its own database, as SELECT does, the measurement is
    /// qualified with a database, unless neither the statement nor the request has one. All other
    /// measurements are unqualified and belong to [`database`](Self::database). A measurement without a
    /// retention policy uses its database's default.
    pub fn statement(&self) -> &Statement {
        &self.statement
    }

    /// Returns the database of the `ON` clause, or else the request's. Empty if there is none.
    pub fn database(&self) -> &str {
        &self.database
    }

    /// Returns the retention policy of a SHOW statement without a `FROM` clause. Empty means the default one.
    pub fn retention_policy(&self) -> &str {
        &self.retention_policy
    }

    /// Returns whether `matches` accepts the database and the name of a retention policy in which the
    /// statement reads, writes or deletes points. It does not see default policies, or the objects of DDL.
    pub fn names_policy(&self, matches: impl Fn(&str, &str) -> bool) -> bool {
        use Statement::*;
        let matches = |database: &str, policy: &str| !policy.is_empty() && matches(database, policy);
        let in_measurement = |it: &Measurement| {
            let database = it.database.as_deref().unwrap_or(&self.database);
            it.retention_policy.as_deref().is_some_and(|policy| matches(database, policy))
        };
        let in_sources = |sources: &[Source]| any_measurement(sources, &in_measurement);
        let in_select = |it: &SelectStatement| {
            in_sources(&it.sources) || it.target.iter().any(|target| in_measurement(&target.measurement))
        };
        let in_show =
            |sources: &[Source]| in_sources(sources) || matches(&self.database, &self.retention_policy);
        match &self.statement {
            Select(select) => in_select(select),
            Explain(explain) => in_select(&explain.select),
            CreateContinuousQuery(create) => in_select(&create.select),
            Delete(delete) => in_sources(&delete.sources),
            DropSeries(drop) => in_sources(&drop.sources),
            ShowSeries(show) => in_show(&show.sources),
            ShowFieldKeys(show) => in_show(&show.sources),
            ShowCardinality(show) => in_show(&show.sources),
            ShowTagValues(show) => in_show(&show.sources),
            ShowMeasurements(show) => match &show.on {
                Some(ShowOn { retention_policy: Some(NameOrAll::Name(policy)), .. }) => {
                    matches(&self.database, policy)
                }
                _ => false,
            },
            _ => false,
        }
    }

    /// Replaces each name that [`names_policy`](Self::names_policy) sees, if `new_name` returns one for it.
    pub fn rename_policies<'n>(&mut self, new_name: impl Fn(&str, &str) -> Option<&'n str>) {
        use Statement::*;
        let rename = |database: &str, policy: &mut String| {
            if let Some(name) = new_name(database, policy).filter(|_| !policy.is_empty()) {
                name.clone_into(policy);
            }
        };
        let database = self.database.as_str();
        let in_measurement = |it: &mut Measurement| {
            if let Some(policy) = &mut it.retention_policy {
                rename(it.database.as_deref().unwrap_or(database), policy);
            }
        };
        let in_sources = |sources: &mut [Source]| for_each_measurement(sources, &in_measurement);
        let in_select = |it: &mut SelectStatement| {
            in_sources(&mut it.sources);
            it.target.iter_mut().for_each(|target| in_measurement(&mut target.measurement));
        };
        rename(database, &mut self.retention_policy);
        match &mut self.statement {
            Select(select) => in_select(select),
            Explain(explain) => in_select(&mut explain.select),
            CreateContinuousQuery(create) => in_select(&mut create.select),
            Delete(delete) => in_sources(&mut delete.sources),
            DropSeries(drop) => in_sources(&mut drop.sources),
            ShowSeries(show) => in_sources(&mut show.sources),
            ShowFieldKeys(show) => in_sources(&mut show.sources),
            ShowCardinality(show) => in_sources(&mut show.sources),
            ShowTagValues(show) => in_sources(&mut show.sources),
            ShowMeasurements(show) => {
                if let Some(ShowOn { retention_policy: Some(NameOrAll::Name(policy)), .. }) = &mut show.on {
                    rename(database, policy);
                }
            }
            _ => {}
        }
    }
}

/// Returns the database that the statement itself names, such as in `ON db`. It overrides the request's
/// database.
fn named_database(statement: &Statement) -> Option<&str> {
    use Statement::*;
    // Where the clause is optional, `ON ""` is the same as no clause. Grafana sends it.
    fn optional(name: &Option<String>) -> Option<&str> {
        name.as_deref().filter(|name| !name.is_empty())
    }
    match statement {
        ShowRetentionPolicies { database } | ShowRejects { database } | ShowMeasurementUsage { database } => {
            optional(database)
        }
        ShowSeries(show) => optional(&show.database),
        ShowTagKeys(show) => optional(&show.database),
        ShowTagValues(show) => optional(&show.database),
        ShowFieldKeys(show) => optional(&show.database),
        ShowCardinality(show) => optional(&show.database),
        ShowMeasurements(show) => match &show.on {
            Some(ShowOn { database: NameOrAll::Name(name), .. }) if !name.is_empty() => Some(name),
            _ => None,
        },

        // These statements require a database name. Return it even if it is empty, so that DDL never falls
        // back to the request's database.
        CreateDatabase(create) => Some(&create.name),
        CreateRetentionPolicy(create) => Some(&create.database),
        AlterRetentionPolicy(alter) => Some(&alter.database),
        CreateContinuousQuery(create) => Some(&create.database),
        CreateSubscription(create) => Some(&create.database),
        AlterSubscription(alter) => Some(&alter.database),
        DropDatabase { name: database }
        | RenameDatabase { name: database, .. }
        | SetSeriesLimit { database, .. }
        | RenameRetentionPolicy { database, .. }
        | DropRetentionPolicy { database, .. }
        | DropContinuousQuery { database, .. }
        | DropSubscription { database, .. }
        | Grant { database, .. }
        | Revoke { database, .. } => Some(database),

        Select(_)
        | Explain(_)
        | Delete(_)
        | DropSeries(_)
        | DropMeasurement { .. }
        | DropField { .. }
        | DropShard { .. }
        | DropServer { .. }
        | DropLoss { .. }
        | CreateUser { .. }
        | DropUser { .. }
        | SetPassword { .. }
        | GrantAdmin { .. }
        | RevokeAdmin { .. }
        | CreateToken { .. }
        | DropToken { .. }
        | ShowTokens { .. }
        | ShowUsers
        | ShowUserUsage
        | ShowDatabaseUsage
        | ShowSeriesLimits
        | ShowGrants { .. }
        | ShowDatabases
        | ShowContinuousQueries
        | ShowSubscriptions
        | ShowSubscriptionBacklog
        | ShowShards
        | ShowShardGroups
        | ShowServers
        | ShowLoss
        | ShowProblems
        | ShowReplication
        | ShowStats { .. }
        | ShowDiagnostics { .. }
        | ShowQueries { .. }
        | KillQuery { .. } => None,
    }
}

fn qualify_statement(statement: &mut Statement, database: &str, policy: &str) {
    use Statement::*;
    let qualify_sources = |sources: &mut [Source]| {
        measurements(sources).for_each(|measurement| qualify(measurement, database, policy));
    };
    match statement {
        Select(select) => qualify_select(select, database, policy),
        Explain(explain) => qualify_select(&mut explain.select, database, policy),
        // A continuous query outlives the request that creates it, so it ignores the request's retention
        // policy.
        CreateContinuousQuery(create) => qualify_select(&mut create.select, database, ""),
        ShowSeries(show) => qualify_sources(&mut show.sources),
        ShowFieldKeys(show) => qualify_sources(&mut show.sources),
        ShowCardinality(show) => qualify_sources(&mut show.sources),
        // As in InfluxDB, these ignore qualifiers and cover all retention policies of one database.
        ShowTagKeys(show) => measurements(&mut show.sources).for_each(unqualify),
        ShowMeasurements(show) => show.source.iter_mut().for_each(unqualify),
        // A source covers all retention policies unless it names one.
        ShowTagValues(show) => measurements(&mut show.sources).for_each(|source| source.database = None),
        _ => {}
    }
}

/// Fills in missing database and retention policy names in the sources, subqueries and `INTO` target.
/// `policy` applies only to sources in `database`.
fn qualify_select(select: &mut SelectStatement, database: &str, policy: &str) {
    for source in &mut select.sources {
        match source {
            Source::Measurement(measurement) => {
                let is_request_database = measurement.database.as_deref().is_none_or(|name| name == database);
                qualify(measurement, database, if is_request_database { policy } else { "" });
            }
            // The parser bounds the nesting.
            Source::Subquery(inner) => qualify_select(inner, database, policy),
        }
    }
    if let Some(target) = &mut select.target {
        qualify(&mut target.measurement, database, "");
    }
}

fn measurements(sources: &mut [Source]) -> impl Iterator<Item = &mut Measurement> {
    sources.iter_mut().filter_map(|source| match source {
        Source::Measurement(measurement) => Some(measurement),
        Source::Subquery(_) => None,
    })
}

/// Returns whether `matches` accepts a measurement of the sources or their subqueries.
fn any_measurement(sources: &[Source], matches: &impl Fn(&Measurement) -> bool) -> bool {
    sources.iter().any(|source| match source {
        Source::Measurement(measurement) => matches(measurement),
        Source::Subquery(inner) => any_measurement(&inner.sources, matches),
    })
}

fn for_each_measurement(sources: &mut [Source], visit: &impl Fn(&mut Measurement)) {
    for source in sources {
        match source {
            Source::Measurement(measurement) => visit(measurement),
            Source::Subquery(inner) => for_each_measurement(&mut inner.sources, visit),
        }
    }
}

fn qualify(measurement: &mut Measurement, database: &str, policy: &str) {
    for (name, default) in
        [(&mut measurement.database, database), (&mut measurement.retention_policy, policy)]
    {
        if name.is_none() && !default.is_empty() {
            *name = Some(default.to_owned());
        }
    }
}

fn unqualify(measurement: &mut Measurement) {
    (measurement.database, measurement.retention_policy) = (None, None);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_statement;

    #[test]
    fn request_defaults_fill_in_missing_names() {
        for (text, expected, database) in [
            ("SELECT v FROM m, day.m, db..m", "SELECT v FROM db.rp.m, db.day.m, db.rp.m", "db"),
            ("SELECT v INTO n FROM other..m", "SELECT v INTO db..n FROM other..m", "db"),
            ("SELECT v FROM (SELECT v FROM m)", "SELECT v FROM (SELECT v FROM db.rp.m)", "db"),
            ("EXPLAIN SELECT v FROM \"\".\"\".m", "EXPLAIN SELECT v FROM db.rp.m", "db"),
            ("SHOW SERIES ON x FROM m, y..m", "SHOW SERIES ON x FROM x.rp.m, y.rp.m", "x"),
            ("SHOW TAG KEYS FROM y.z.m", "SHOW TAG KEYS FROM m", "db"),
            ("SHOW REJECTS ON \"\"", "SHOW REJECTS ON \"\"", "db"),
            ("SHOW MEASUREMENT USAGE ON x", "SHOW MEASUREMENT USAGE ON x", "x"),
            ("ALTER DATABASE \"\" SERIES LIMIT 1", "ALTER DATABASE \"\" SERIES LIMIT 1", ""),
            ("DELETE FROM m", "DELETE FROM m", "db"),
            ("DROP RETENTION POLICY p ON \"\"", "DROP RETENTION POLICY p ON \"\"", ""),
            (
                "CREATE CONTINUOUS QUERY q ON x BEGIN SELECT v INTO n FROM m END",
                "CREATE CONTINUOUS QUERY q ON x BEGIN SELECT v INTO x..n FROM x..m END",
                "x",
            ),
        ] {
            let original = parse_statement(text).expect("failed to parse the statement");
            let resolved = ResolvedStatement::new(original.clone(), "db", "rp");
            assert_eq!((&*resolved.statement().to_string(), resolved.database()), (expected, database));
            assert_eq!(resolved.original(), &original);
        }
    }

    #[test]
    fn policies_of_points_are_renamed_and_those_of_ddl_are_not() {
        // `@` marks the names that change.
        for text in [
            "SELECT v FROM db.@.m, other.old.m",
            "SELECT v INTO db.@.n FROM db..m",
            "EXPLAIN SELECT v FROM (SELECT v FROM db.@.m)",
            "CREATE CONTINUOUS QUERY q ON db BEGIN SELECT v INTO db..n FROM db.@.m END",
            "DELETE FROM @.m",
            "SHOW SERIES FROM db.@.m",
            "SHOW FIELD KEYS FROM db.@.m",
            "SHOW SERIES EXACT CARDINALITY FROM db.@.m",
            "SHOW TAG VALUES FROM @.m WITH KEY = k",
            "SHOW MEASUREMENTS ON db.@",
            "SELECT v FROM db..m",
            "DROP RETENTION POLICY old ON db",
        ] {
            let resolve =
                |name| ResolvedStatement::new(parse_statement(&text.replace('@', name)).unwrap(), "db", "");
            let is_old = |database: &str, policy: &str| (database, policy) == ("db", "old");
            let mut resolved = resolve("old");
            assert_eq!(resolved.names_policy(is_old), text.contains('@'), "{text}");
            resolved.rename_policies(|database, policy| is_old(database, policy).then_some("new"));
            assert_eq!(resolved.statement(), resolve("new").statement(), "{text}");
        }
    }

    #[test]
    fn overlong_names_are_truncated_before_copying() {
        let long = "€".repeat(10_000);
        for text in ["SELECT v FROM a, b".to_owned(), format!("SHOW SERIES ON \"{long}\" FROM a, b")] {
            let resolved = ResolvedStatement::new(
                parse_statement(&text).expect("failed to parse the statement"),
                &long,
                &long,
            );
            assert!(resolved.statement().to_string().len() < text.len() + 5 * NAME_BYTES_MAX);
            for name in [resolved.database(), resolved.retention_policy()] {
                // A name truncated to the limit could match another database.
                assert!((NAME_BYTES_MAX + 1..NAME_BYTES_MAX + 5).contains(&name.len()));
            }
        }
        let longest = "x".repeat(NAME_BYTES_MAX);
        assert_eq!(bounded_name(&longest), longest);
    }
}
