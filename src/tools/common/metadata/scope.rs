//! Reduces a [`Schema`] to one database or retention policy, and gives it another name.

use tidemark_influxql::ast::Statement;
use tidemark_meta::Bucket;

use super::{ContinuousQuery, Database, Schema, describe_bucket, location, measurements};
use crate::Result;

impl Schema {
    /// Keeps only this database and this policy, with the grants on them. No user is created any more, unless
    /// both are `None`.
    pub(crate) fn select(&mut self, database: Option<&str>, policy: Option<&str>) {
        if database.is_none() && policy.is_none() {
            return;
        }
        self.is_selection = true;
        self.databases.retain(|candidate| {
            database.is_none_or(|name| candidate.name == name)
                && policy.is_none_or(|name| candidate.has_policy(name))
        });
        for database in &mut self.databases {
            database.policies.retain(|candidate| policy.is_none_or(|name| candidate.name == name));
        }
        for user in &mut self.users {
            user.clear_credentials();
            user.privileges.retain(|grant| self.databases.iter().any(|it| it.name == grant.database));
        }
        self.users.retain(|user| !user.privileges.is_empty());
    }

    /// Renames the only database, and the only policy of each database. A name is ignored if there are
    /// several to rename. Describes the continuous queries and subscriptions that are left out,
    /// because they would make the copy write to the same places as the original.
    pub(crate) fn rename(&mut self, new_database: Option<&str>, new_policy: Option<&str>) -> Vec<String> {
        let new_database = new_database.filter(|_| self.databases.len() == 1);
        let mut left_out = Vec::new();
        self.is_copy = new_database.is_some();
        for database in &mut self.databases {
            let old = database.clone();
            if let Some(name) = new_database {
                name.clone_into(&mut database.name);
                let grants = self.users.iter_mut().flat_map(|user| &mut user.privileges);
                grants.filter(|it| it.database == old.name).for_each(|it| name.clone_into(&mut it.database));
            }
            if let (Some(name), [policy]) = (new_policy, &mut database.policies[..]) {
                if database.default_policy == policy.name {
                    name.clone_into(&mut database.default_policy);
                }
                name.clone_into(&mut policy.name);
            }
            if *database != old {
                detach_copy(&old, database, &mut left_out);
            }
        }
        left_out
    }
}

/// Removes the subscriptions and bucket names of `copy`, and makes its continuous queries use it instead of
/// `original`.
fn detach_copy(original: &Database, copy: &mut Database, left_out: &mut Vec<String>) {
    for (policy, copied) in original.policies.iter().zip(&mut copy.policies) {
        // The other kinds of bucket derive their names from the database's.
        if copied.bucket.imported().is_some() {
            copied.bucket = Bucket::Derived;
            let bucket = describe_bucket(&original.name, &policy.name, &policy.bucket);
            left_out.push(format!("{bucket}, because a copy takes over its clients only with its name"));
        }
        left_out.extend(copied.subscriptions.drain(..).map(|subscription| {
            format!(
                "subscription {} of {}.{}, because a renamed copy does not forward writes",
                subscription.name, original.name, policy.name
            )
        }));
    }
    copy.continuous_queries.clear();
    for query in &original.continuous_queries {
        match rewrite(query, original, copy) {
            Ok(text) => copy.continuous_queries.push(ContinuousQuery { query: text, ..query.clone() }),
            Err(reason) => {
                left_out.push(format!("continuous query {} of {}: {reason}", query.name, original.name));
            }
        }
    }
}

/// Returns the text of a continuous query for `copy`, or the reason to leave it out.
fn rewrite(query: &ContinuousQuery, original: &Database, copy: &Database) -> Result<String> {
    let mut create = original.parse(query)?;
    let target = create.select.target.as_ref().map(|target| location(&target.measurement));
    if !target.is_some_and(|(database, policy)| database == original.name && original.has_policy(policy)) {
        return Err("it would write outside the renamed copy".into());
    }
    create.database.clone_from(&copy.name);
    for measurement in measurements(&mut create.select) {
        let (database, policy) = location(measurement);
        if database != original.name {
            continue;
        }
        let Some(at) = original.policies.iter().position(|listed| listed.name == policy) else {
            return Err(format!("{database}.{policy} is not included").into());
        };
        measurement.database = Some(copy.name.clone());
        measurement.retention_policy = Some(copy.policies[at].name.clone());
    }
    Ok(Statement::CreateContinuousQuery(create).to_string())
}

#[cfg(test)]
mod tests {
    use tidemark_meta::{Grant, Privilege, UserInfo};

    use super::super::{Delivery, Policy, Subscription};
    use super::*;

    fn statement(database: &str, into: &str, from: &str) -> String {
        format!(
            "CREATE CONTINUOUS QUERY q ON {database} BEGIN SELECT max(v) INTO {into} FROM {from} GROUP BY \
             time(1h) END"
        )
    }

    /// Returns the databases `d` and `other`. `d` has the policies `a` and `b`, and one continuous query.
    fn schema(into: &str, from: &str) -> Schema {
        let subscription =
            Subscription { name: "s".into(), delivery: Delivery::Durable, destinations: Vec::new() };
        let policy = |name: &str| Policy {
            name: name.into(),
            subscriptions: vec![subscription.clone()],
            ..Policy::default()
        };
        let query =
            ContinuousQuery { name: "q".into(), query: statement("d", into, from), ..Default::default() };
        let database = Database {
            name: "d".into(),
            default_policy: "a".into(),
            policies: vec![policy("a"), policy("b")],
            continuous_queries: vec![query],
            series_limit: 0,
        };
        let user = |database: &str| UserInfo {
            name: database.into(),
            hash: "hash".into(),
            privileges: vec![Grant::new(database, Privilege::Read)],
            ..UserInfo::default()
        };
        let other = Database { name: "other".into(), ..Database::default() };
        let (databases, users) = (vec![database, other], vec![user("d"), user("other")]);
        Schema { databases, users, ..Schema::default() }
    }

    #[test]
    fn renamed_continuous_query_writes_only_to_the_copy() {
        let check = |policy: Option<&str>, into, from, expected: Option<(&str, &str)>| {
            let mut schema = schema(into, from);
            schema.select(Some("d"), policy);
            schema.rename(Some("e"), policy.map(|_| "c"));
            let query = schema.databases[0].continuous_queries.pop().map(|query| query.query);
            assert_eq!(query, expected.map(|(into, from)| statement("e", into, from)));
        };
        check(None, "d.b.n", "d.a.m", Some(("e.b.n", "e.a.m")));
        check(None, "d", "(SELECT v FROM m)", Some(("e.a.d", "(SELECT v FROM e.a.m)")));
        check(None, "d.b.n", "other.a.m", Some(("e.b.n", "other.a.m")));
        check(None, "other.a.n", "d.a.m", None);
        check(Some("a"), "d.a.n", "d.a.m", Some(("e.c.n", "e.c.m")));
        check(Some("a"), "d.b.n", "d.a.m", None);
        check(Some("b"), "d.b.n", "d.a.m", None);
    }

    #[test]
    fn copy_has_the_grants_and_default_but_no_subscriptions() {
        let mut schema = schema("n", "m");
        schema.select(Some("d"), Some("a"));
        let selected = Schema { is_copy: true, ..schema.clone() };
        assert!(schema.rename(Some("d"), Some("a")).is_empty() && schema == selected);
        assert_eq!(schema.rename(Some("e"), Some("c")).len(), 1);
        let privileges = vec![Grant::new("e", Privilege::Read)];
        assert_eq!(schema.users, [UserInfo { name: "d".into(), privileges, ..UserInfo::default() }]);
        assert_eq!(schema.databases[0].default_policy, "c");
        assert_eq!(schema.databases[0].policies, [Policy { name: "c".into(), ..Policy::default() }]);
    }
}
