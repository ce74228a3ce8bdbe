//! Users, passwords, grants.

use tidemark_influxql::ast::Privilege;
use tidemark_meta::{Command, MetaError, Privilege as MetaPrivilege};
use tidemark_query::error::Result;

use super::{Environment, ddl};

/// Creates a user. Succeeds if the user already exists with the same password and admin flag.
pub(crate) async fn create(
    environment: &impl Environment,
    name: &str,
    password: &str,
    admin: bool,
) -> Result<()> {
    if name.is_empty() {
        return Err(MetaError::UsernameRequired.into());
    }
    if let Some(existing) = environment.meta().user(name) {
        let is_identical = existing.admin == admin
            && environment.verify_password(password.to_owned(), existing.hash.clone()).await?;
        return if is_identical { Ok(()) } else { Err(MetaError::UserExists.into()) };
    }
    let hash = environment.hash_password(password.to_owned()).await?;
    ddl::propose(environment, Command::CreateUser { name: name.to_owned(), hash, admin }).await
}

pub(crate) async fn set_password(environment: &impl Environment, name: &str, password: &str) -> Result<()> {
    if environment.meta().user(name).is_none() {
        return Err(MetaError::UserNotFound.into());
    }
    let hash = environment.hash_password(password.to_owned()).await?;
    ddl::propose(environment, Command::SetPassword { name: name.to_owned(), hash }).await
}

pub(crate) async fn set_admin(environment: &impl Environment, user: &str, admin: bool) -> Result<()> {
    ddl::propose(environment, Command::SetAdmin { user: user.to_owned(), admin }).await
}

pub(crate) async fn grant(
    environment: &impl Environment,
    user: &str,
    database: &str,
    granted: Privilege,
) -> Result<()> {
    match to_meta_privilege(granted) {
        Some(privilege) => set_privilege(environment, user, database, privilege).await,
        None => set_append(environment, user, database, true).await,
    }
}

async fn set_append(
    environment: &impl Environment,
    user: &str,
    database: &str,
    is_granted: bool,
) -> Result<()> {
    let command = Command::SetAppend { user: user.to_owned(), database: database.to_owned(), is_granted };
    ddl::propose(environment, command).await
}

async fn set_privilege(
    environment: &impl Environment,
    user: &str,
    database: &str,
    privilege: MetaPrivilege,
) -> Result<()> {
    let command = Command::SetPrivilege { user: user.to_owned(), database: database.to_owned(), privilege };
    ddl::propose(environment, command).await
}

/// Revokes a privilege. As in InfluxDB, SHOW GRANTS keeps listing the database, with `NO PRIVILEGES` if none
/// remain.
pub(crate) async fn revoke(
    environment: &impl Environment,
    user: &str,
    database: &str,
    revoked: Privilege,
) -> Result<()> {
    let Some(privilege) = to_meta_privilege(revoked) else {
        return set_append(environment, user, database, false).await;
    };
    let command =
        Command::RevokePrivilege { user: user.to_owned(), database: database.to_owned(), privilege };
    match ddl::propose_bound(environment, command).await {
        // Revoking must remain possible during an upgrade.
        Err(MetaError::UpgradeIncomplete) => {
            let remaining = environment.meta().privilege_without(user, database, privilege);
            set_privilege(environment, user, database, remaining).await
        }
        outcome => Ok(outcome.map(drop)?),
    }
}

/// Converts an InfluxQL privilege to its metadata representation. `APPEND` has none: it is a flag of a grant.
fn to_meta_privilege(privilege: Privilege) -> Option<MetaPrivilege> {
    match privilege {
        Privilege::None => Some(MetaPrivilege::None),
        Privilege::Read => Some(MetaPrivilege::Read),
        Privilege::Write => Some(MetaPrivilege::Write),
        Privilege::All => Some(MetaPrivilege::All),
        Privilege::Append => None,
    }
}
