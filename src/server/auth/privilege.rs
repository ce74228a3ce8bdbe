//! Authorization: pure functions that compute the privileges a statement requires and check them against a
//! user.

use tidemark_influxql::ResolvedStatement;
use tidemark_influxql::ast::{Measurement, NameOrAll, SelectStatement, ShowOn, Source, Statement};
use tidemark_meta::{ClusterMeta, Privilege, UserInfo};
use tidemark_runtime::PlainError;

/// A privilege that a statement requires.
enum Requirement<'a> {
    Admin,
    /// `APPEND` on the named database. Errors ask for an administrator, as InfluxDB's do.
    AdminOrAppend(&'a str),
    /// A privilege on the named database. If the name is empty, only administrators qualify.
    Database(Privilege, &'a str),
}

/// Returns the privileges that a non-admin user needs to run the statement.
fn required_privileges(resolved: &ResolvedStatement) -> Vec<Requirement<'_>> {
    use Statement::*;
    let on_database = |privilege| vec![Requirement::Database(privilege, resolved.database())];
    let on_sources = |sources| match source_requirements(sources) {
        requirements if requirements.is_empty() => on_database(Privilege::Read),
        requirements => requirements,
    };
    match resolved.statement() {
        Select(select) => select_requirements(select),
        Explain(explain) => select_requirements(&explain.select),

        // Telegraf sends this at startup. The database of a grant exists, so the executor does nothing.
        CreateDatabase(create) if create.retention_policy.is_none() => {
            vec![Requirement::AdminOrAppend(&create.name)]
        }
        CreateDatabase(_)
        | DropDatabase { .. }
        | CreateRetentionPolicy(_)
        | AlterRetentionPolicy(_)
        | DropMeasurement { .. }
        | DropField { .. }
        | RenameDatabase { .. }
        | RenameRetentionPolicy { .. }
        | DropShard { .. }
        | DropServer { .. }
        | DropLoss { .. }
        | CreateUser { .. }
        | DropUser { .. }
        | SetPassword { .. }
        | Grant { .. }
        | GrantAdmin { .. }
        | Revoke { .. }
        | RevokeAdmin { .. }
        | CreateToken { .. }
        | DropToken { .. }
        | ShowTokens { .. }
        | SetSeriesLimit { .. }
        | ShowSeriesLimits
        | ShowUserUsage
        | ShowUsers
        | ShowGrants { .. }
        | CreateSubscription(_)
        | AlterSubscription(_)
        | DropSubscription { .. }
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
        | KillQuery { .. } => vec![Requirement::Admin],

        // Without a database, the statement lists the rejected lines of all databases.
        ShowRejects { .. } if resolved.database().is_empty() => vec![Requirement::Admin],
        ShowRejects { .. }
        | Delete(_)
        | DropSeries(_)
        | DropRetentionPolicy { .. }
        | DropContinuousQuery { .. } => on_database(Privilege::Write),
        CreateContinuousQuery(create) => {
            on_database(Privilege::Read).into_iter().chain(select_requirements(&create.select)).collect()
        }

        // These list several databases. Execution omits those that the user has no access to.
        ShowDatabases | ShowDatabaseUsage => Vec::new(),
        ShowMeasurements(show) if matches!(show.on, Some(ShowOn { database: NameOrAll::All, .. })) => {
            Vec::new()
        }
        ShowContinuousQueries | ShowQueries { .. } => on_database(Privilege::Read),

        ShowRetentionPolicies { .. }
        | ShowMeasurements(_)
        | ShowTagKeys(_)
        | ShowTagValues(_)
        | ShowMeasurementUsage { .. } => on_database(Privilege::Read),
        ShowSeries(show) => on_sources(&show.sources),
        ShowFieldKeys(show) => on_sources(&show.sources),
        ShowCardinality(show) => on_sources(&show.sources),
    }
}

fn measurement_requirement(privilege: Privilege, measurement: &Measurement) -> Requirement<'_> {
    Requirement::Database(privilege, measurement.database.as_deref().unwrap_or_default())
}

fn source_requirements(sources: &[Source]) -> Vec<Requirement<'_>> {
    let mut requirements = Vec::new();
    for source in sources {
        match source {
            Source::Measurement(measurement) => {
                requirements.push(measurement_requirement(Privilege::Read, measurement))
            }
            Source::Subquery(inner) => requirements.extend(select_requirements(inner)),
        }
    }
    requirements
}

fn select_requirements(select: &SelectStatement) -> Vec<Requirement<'_>> {
    let mut requirements = source_requirements(&select.sources);
    requirements.extend(
        select.target.iter().map(|target| measurement_requirement(Privilege::Write, &target.measurement)),
    );
    requirements
}

/// Checks that `user` may execute all of these statements. `None` means that the request named no user. Until
/// an administrator exists, the only requirement is that the first statement creates one, as in InfluxDB.
pub(crate) fn authorize(
    statements: &[ResolvedStatement],
    user: Option<&UserInfo>,
    meta: &ClusterMeta,
) -> Result<(), PlainError> {
    if !meta.has_admin() {
        return match statements.first().map(ResolvedStatement::statement) {
            Some(Statement::CreateUser { admin: true, .. }) => Ok(()),
            _ => Err("create admin user first or disable authentication".into()),
        };
    }
    let Some(user) = user else {
        return Err("no user provided".into());
    };
    if user.admin {
        return Ok(());
    }
    for statement in statements {
        for requirement in required_privileges(statement) {
            let missing_privilege = match requirement {
                Requirement::AdminOrAppend(name) if user.grant(name).is_some_and(|it| it.is_append) => {
                    continue;
                }
                Requirement::Admin | Requirement::AdminOrAppend(_) => "admin privilege".to_owned(),
                Requirement::Database(privilege, name)
                    if !name.is_empty() && user.is_authorized(privilege, name) =>
                {
                    continue;
                }
                Requirement::Database(privilege, name) => format!("{} on {name}", privilege.name()),
            };
            return Err(format!(
                "{} not authorized to execute statement '{}', requires {missing_privilege}",
                user.name,
                statement.original()
            )
            .into());
        }
    }
    Ok(())
}

/// Checks an authorized statement again if the user's grants have changed since its request began. After a
/// rename, its names may refer to another database.
pub(crate) fn reauthorize(
    statement: &ResolvedStatement,
    user: Option<&UserInfo>,
    meta: &ClusterMeta,
) -> Result<(), PlainError> {
    let Some(user) = user.filter(|user| !user.admin) else { return Ok(()) };
    match meta.user(&user.name).filter(|current| current.privileges != user.privileges) {
        None => Ok(()),
        current => authorize(std::slice::from_ref(statement), current, meta),
    }
}

#[cfg(test)]
mod tests {
    use tidemark_influxql::{Parameters, parse_query};
    use tidemark_meta::{Grant, Users};

    use super::*;

    fn user(privileges: &[(&str, Privilege)]) -> UserInfo {
        let privileges = privileges.iter().map(|(name, privilege)| Grant::new(name, *privilege)).collect();
        UserInfo { name: "u".into(), privileges, ..UserInfo::default() }
    }

    #[test]
    fn grant_that_follows_a_rename_no_longer_covers_the_old_name() {
        let [before, after] = ["old", "new"].map(|name| user(&[(name, Privilege::Read)]));
        let root = UserInfo { name: "root".into(), admin: true, ..user(&[]) };
        let meta = ClusterMeta { users: Users::from_iter([root, after]), ..ClusterMeta::default() };
        let select =
            tidemark_influxql::parse_statement("SELECT v FROM m").expect("failed to parse the query");
        let is_allowed = |name| {
            reauthorize(&ResolvedStatement::new(select.clone(), name, ""), Some(&before), &meta).is_ok()
        };
        assert_eq!(["old", "new"].map(is_allowed), [false, true]);
    }

    fn check(text: &str, database: &str, user: Option<&UserInfo>, admin_exists: bool) -> String {
        let mut meta = ClusterMeta::default();
        if admin_exists {
            meta.users =
                Users::from_iter([UserInfo { name: "root".into(), admin: true, ..UserInfo::default() }]);
        }
        let query = parse_query(text, &Parameters::new()).expect("failed to parse the query");
        let resolve = |statement| ResolvedStatement::new(statement, database, "");
        let statements: Vec<_> = query.statements.into_iter().map(resolve).collect();
        match authorize(&statements, user, &meta) {
            Ok(()) => "ok".into(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn error_names_the_missing_privilege() {
        let reader = user(&[("db", Privilege::Read)]);
        let writer = user(&[("db", Privilege::Write)]);
        let reader_writer = user(&[("db", Privilege::All)]);
        let denied = |rest: &str| format!("u not authorized to execute statement {rest}");
        let cases = [
            ("SELECT a FROM m", &reader, "ok".into()),
            ("SELECT a FROM m", &reader_writer, "ok".into()),
            ("SELECT a FROM m", &writer, denied("'SELECT a FROM m', requires READ on db")),
            ("SELECT a FROM x.y.m", &reader, denied("'SELECT a FROM x.y.m', requires READ on x")),
            (
                "SELECT a FROM (SELECT a FROM x..m)",
                &reader_writer,
                denied("'SELECT a FROM (SELECT a FROM x..m)', requires READ on x"),
            ),
            ("SELECT a INTO n FROM m", &reader, denied("'SELECT a INTO n FROM m', requires WRITE on db")),
            ("SELECT a INTO n FROM m", &reader_writer, "ok".into()),
            ("SHOW DATABASES", &user(&[]), "ok".into()),
            ("SHOW SERIES FROM x..m", &reader, denied("'SHOW SERIES FROM x..m', requires READ on x")),
            ("SHOW SERIES ON x", &reader, denied("'SHOW SERIES ON x', requires READ on x")),
            ("DELETE FROM m", &reader, denied("'DELETE FROM m', requires WRITE on db")),
            ("DELETE FROM m", &writer, "ok".into()),
            ("SHOW REJECTS", &writer, "ok".into()),
            ("SHOW REJECTS ON x", &writer, denied("'SHOW REJECTS ON x', requires WRITE on x")),
            ("SHOW REJECTS", &reader, denied("'SHOW REJECTS', requires WRITE on db")),
            ("DROP RETENTION POLICY p ON db", &writer, "ok".into()),
            ("DROP DATABASE db", &reader_writer, denied("'DROP DATABASE db', requires admin privilege")),
            (
                "CREATE USER a WITH PASSWORD 'x'",
                &reader_writer,
                denied("'CREATE USER a WITH PASSWORD [REDACTED]', requires admin privilege"),
            ),
            ("SHOW SERIES; DROP SHARD 1", &reader_writer, denied("'DROP SHARD 1', requires admin privilege")),
        ];
        for (text, user, expected) in cases {
            assert_eq!(check(text, "db", Some(user), true), expected, "{text}");
        }
    }

    #[test]
    fn append_allows_only_a_plain_creation_of_its_database() {
        let appender = UserInfo { privileges: vec![Grant::append("db")], ..user(&[]) };
        let is_allowed = |text, database, user| check(text, database, Some(user), true) == "ok";
        assert!(is_allowed("CREATE DATABASE db", "other", &appender));
        assert!(!is_allowed("CREATE DATABASE other", "db", &appender));
        assert!(!is_allowed("CREATE DATABASE db WITH DURATION 1h", "db", &appender));
        let writer = user(&[("db", Privilege::Write)]);
        assert!(!is_allowed("CREATE DATABASE db", "db", &writer));
    }

    #[test]
    fn first_statement_must_create_an_admin() {
        let create = "CREATE USER a WITH PASSWORD 'x' WITH ALL PRIVILEGES";
        assert_eq!(check(create, "", None, false), "ok");
        let error = "create admin user first or disable authentication";
        assert_eq!(check("CREATE USER a WITH PASSWORD 'x'", "", None, false), error);
        assert_eq!(check("SHOW DATABASES", "", None, false), error);
        assert_eq!(check("SHOW DATABASES", "", None, true), "no user provided");
    }

    #[test]
    fn field_drops_renames_tokens_and_limits_require_an_admin() {
        let (owner, admin) =
            (user(&[("db", Privilege::All), ("x", Privilege::All)]), UserInfo { admin: true, ..user(&[]) });
        for text in [
            "CREATE TOKEN t FOR u",
            "DROP TOKEN t FOR u",
            "SHOW TOKENS FOR u",
            "SHOW USER USAGE",
            "SHOW SUBSCRIPTION BACKLOG",
            "ALTER SUBSCRIPTION s ON d.r DESTINATIONS ALL 'http://h'",
            "ALTER DATABASE db SERIES LIMIT 0",
            "SHOW SERIES LIMITS",
            "DROP FIELD f FROM m",
            "ALTER DATABASE db RENAME TO x",
            "ALTER RETENTION POLICY p ON db RENAME TO x",
        ] {
            let error = check(text, "db", Some(&owner), true);
            assert!(error.ends_with("requires admin privilege"), "{text}: {error}");
            assert_eq!(check(text, "db", Some(&admin), true), "ok", "{text}");
        }
    }
}
