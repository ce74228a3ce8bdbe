//! The commands for users, grants and tokens.

use std::sync::Arc;

use hashbrown::HashSet;

use super::access::user_mut;
use crate::data::ClusterMeta;
use crate::error::MetaError;
use crate::users::{Grant, Privilege, TOKEN_NAME_BYTES_MAX, TOKENS_MAX, TokenInfo, UserInfo};

pub(super) fn create(meta: &mut ClusterMeta, name: &str, hash: &str, admin: bool) -> Result<(), MetaError> {
    if name.is_empty() {
        return Err(MetaError::UsernameRequired);
    }
    if meta.user(name).is_some() {
        return Err(MetaError::UserExists);
    }
    let user = UserInfo { name: name.to_owned(), hash: hash.to_owned(), admin, ..UserInfo::default() };
    meta.users.edit().push(Arc::new(user));
    Ok(())
}

pub(super) fn remove(meta: &mut ClusterMeta, name: &str) -> Result<(), MetaError> {
    meta.user(name).ok_or(MetaError::UserNotFound)?;
    meta.users.edit().retain(|user| user.name != name);
    Ok(())
}

/// Replaces the user's grant on the database of `grant`.
pub(super) fn set_grant(meta: &mut ClusterMeta, user: &str, grant: Grant) -> Result<(), MetaError> {
    let has_database = meta.database(&grant.database).is_some();
    let user = user_mut(meta, user)?;
    if !has_database {
        return Err(MetaError::DatabaseNotFound(grant.database));
    }
    match user.privileges.iter_mut().find(|existing| existing.database == grant.database) {
        Some(existing) => *existing = grant,
        None => user.privileges.push(grant),
    }
    Ok(())
}

/// Revoking `WRITE` or `ALL` also ends `APPEND`.
pub(super) fn revoke(
    meta: &mut ClusterMeta,
    user: &str,
    database: &str,
    revoked: Privilege,
) -> Result<(), MetaError> {
    let current = meta.user(user).and_then(|user| user.grant(database));
    let remaining = match current.is_some_and(|grant| grant.is_append) && revoked == Privilege::Read {
        true => Grant::append(database),
        false => Grant::new(database, meta.privilege_without(user, database, revoked)),
    };
    set_grant(meta, user, remaining)
}

pub(super) fn revoke_append(meta: &mut ClusterMeta, user: &str, database: &str) -> Result<(), MetaError> {
    match meta.user(user).and_then(|user| user.privilege(database)).unwrap_or(Privilege::None) {
        Privilege::Write | Privilege::All => {
            Err(MetaError::AppendImplied { user: user.to_owned(), database: database.to_owned() })
        }
        remaining => set_grant(meta, user, Grant::new(database, remaining)),
    }
}

pub(super) fn create_tokens(
    meta: &mut ClusterMeta,
    user: &str,
    tokens: &[TokenInfo],
) -> Result<(), MetaError> {
    let owner = meta.user(user).ok_or(MetaError::UserNotFound)?;
    let (mut names, mut hashes, mut added) = (HashSet::new(), HashSet::new(), Vec::new());
    for token in tokens {
        let name = token.name.as_str();
        if !(1..=TOKEN_NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
            return Err(MetaError::InvalidTokenName);
        }
        match meta.users.by_token(&token.hash) {
            Some((holder, existing)) if holder.name == user && existing.name == name => {}
            None if !names.insert(name) => return Err(MetaError::TokenExists),
            None if hashes.insert(token.hash) => added.push(Arc::new(token.clone())),
            _ => return Err(MetaError::TokenHashInUse),
        }
    }
    if owner.tokens.iter().any(|existing| names.contains(existing.name.as_str())) {
        return Err(MetaError::TokenExists);
    }
    if meta.users.token_count() + added.len() > TOKENS_MAX {
        return Err(MetaError::TooManyTokens);
    }
    user_mut(meta, user)?.tokens.extend(added);
    Ok(())
}

pub(super) fn drop_token(meta: &mut ClusterMeta, user: &str, name: &str) -> Result<(), MetaError> {
    let tokens = &mut user_mut(meta, user)?.tokens;
    tokens.remove(tokens.iter().position(|token| token.name == name).ok_or(MetaError::TokenNotFound)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::apply;
    use crate::apply::owners::tests::cluster;
    use crate::codec::{decode_command, decode_meta, encode_command, encode_meta};
    use crate::{Command, ContainerName, RenamePlan, TokenHash};

    /// Applies a command like the state machine, and checks that it and the result survive encoding.
    fn run(meta: &mut ClusterMeta, command: Command) -> Result<(), MetaError> {
        assert_eq!(decode_command(&encode_command(&command)).as_ref(), Ok(&command));
        let mut next = meta.clone();
        apply(&mut next, &command)?;
        assert_eq!(decode_meta(&encode_meta(&next)).as_ref(), Ok(&next));
        *meta = next;
        Ok(())
    }

    /// Returns a cluster with the database `db` and the users `a` and `b`.
    fn with_users() -> ClusterMeta {
        let mut meta = cluster(1);
        for name in ["a", "b"] {
            create(&mut meta, name, "hash", false).expect("failed to create the user");
        }
        meta
    }

    fn token(name: &str, id: usize) -> TokenInfo {
        let mut hash = TokenHash([0; 32]);
        hash.0[..8].copy_from_slice(&(id as u64).to_le_bytes());
        TokenInfo { name: name.to_owned(), hash, created_at: 1, expires_at: Some(2) }
    }

    fn create_command(user: &str, tokens: &[(&str, usize)]) -> Command {
        let tokens = tokens.iter().map(|(name, id)| token(name, *id)).collect();
        Command::CreateTokens { user: user.to_owned(), tokens }
    }

    #[test]
    fn token_names_are_unique_per_user_and_hashes_per_cluster() {
        let mut meta = with_users();
        let mut check = |user, tokens: &[(&str, usize)], expected| {
            assert_eq!(run(&mut meta, create_command(user, tokens)), expected, "{user}: {tokens:?}");
        };
        check("a", &[("t", 1)], Ok(()));
        check("a", &[("t", 1), ("u", 2)], Ok(()));
        check("b", &[("t", 3)], Ok(()));
        check("a", &[("t", 4)], Err(MetaError::TokenExists));
        check("a", &[("v", 4), ("v", 5)], Err(MetaError::TokenExists));
        check("a", &[("v", 4), ("w", 4)], Err(MetaError::TokenHashInUse));
        check("b", &[("u", 2)], Err(MetaError::TokenHashInUse));
        check("a", &[("", 4)], Err(MetaError::InvalidTokenName));
        check("a", &[("x\ny", 4)], Err(MetaError::InvalidTokenName));
        check("c", &[("t", 4)], Err(MetaError::UserNotFound));
        assert_eq!(meta.users.token_count(), 3);
    }

    #[test]
    fn token_user_is_created_with_all_tokens_or_not_at_all() {
        let mut meta = with_users();
        let mut check = |name: &str, ids: &[usize], expected| {
            let tokens = ids.iter().map(|id| token("t", *id)).collect();
            assert_eq!(
                run(&mut meta, Command::CreateTokenUser { name: name.into(), admin: false, tokens }),
                expected
            );
        };
        check("a", &[1], Err(MetaError::UserExists));
        check("c", &[1], Ok(()));
        check("d", &[1], Err(MetaError::TokenHashInUse));
        check("d", &[], Ok(()));
        let (user, _) = meta.users.by_token(&token("t", 1).hash).unwrap();
        assert_eq!([&user.name, &user.hash], ["c", crate::NO_PASSWORD]);
    }

    #[test]
    fn lookup_follows_drops_of_tokens_and_users() {
        let mut meta = with_users();
        run(&mut meta, create_command("a", &[("t", 1), ("u", 2)])).unwrap();
        run(&mut meta, create_command("b", &[("t", 3)])).unwrap();
        let owners = |meta: &ClusterMeta| {
            let found = [1, 2, 3].map(|id| meta.users.by_token(&token("", id).hash));
            found
                .map(|it| it.map(|(user, token)| format!("{}.{}", user.name, token.name)).unwrap_or_default())
        };
        let (before, drop) = (meta.clone(), Command::DropToken { user: "a".into(), name: "t".into() });
        run(&mut meta, drop.clone()).unwrap();
        assert_eq!(owners(&meta), ["", "a.u", "b.t"]);
        assert_eq!(run(&mut meta, drop), Err(MetaError::TokenNotFound));
        run(&mut meta, Command::DropUser { name: "a".into() }).unwrap();
        assert_eq!(owners(&meta), ["", "", "b.t"]);
        assert_eq!(owners(&before), ["a.t", "a.u", "b.t"]);
    }

    #[test]
    fn number_of_tokens_is_limited() {
        let mut meta = with_users();
        let tokens = Vec::from_iter((0..TOKENS_MAX).map(|id| token(&id.to_string(), id)));
        assert_eq!(create_tokens(&mut meta, "a", &tokens), Ok(()));
        assert_eq!(create_tokens(&mut meta, "b", &[token("t", TOKENS_MAX)]), Err(MetaError::TooManyTokens));
    }

    #[test]
    fn append_replaces_a_grant_and_ends_with_write() {
        let (user, database) = (|| "a".to_owned(), || "db".to_owned());
        let append = |is_granted| Command::SetAppend { user: user(), database: database(), is_granted };
        let grant = |privilege| Command::SetPrivilege { user: user(), database: database(), privilege };
        let revoke = |privilege| Command::RevokePrivilege { user: user(), database: database(), privilege };
        for (commands, expected) in [
            ([grant(Privilege::All), append(true)], "APPEND"),
            ([append(true), grant(Privilege::Read)], "READ"),
            ([append(true), revoke(Privilege::Read)], "APPEND"),
            ([append(true), revoke(Privilege::Write)], "NO PRIVILEGES"),
            ([append(true), revoke(Privilege::All)], "NO PRIVILEGES"),
            ([append(true), append(false)], "NO PRIVILEGES"),
            ([grant(Privilege::Read), append(false)], "READ"),
        ] {
            let mut meta = with_users();
            commands.into_iter().for_each(|command| run(&mut meta, command).unwrap());
            let user = meta.user("a").unwrap();
            assert_eq!(user.grant("db").unwrap().name(), expected);
            assert_eq!(user.may_append("db"), expected == "APPEND");
            assert!(!user.is_authorized(Privilege::Write, "db"));
        }
        let mut meta = with_users();
        run(&mut meta, grant(Privilege::Write)).unwrap();
        assert!(matches!(run(&mut meta, append(false)), Err(MetaError::AppendImplied { .. })));
    }

    #[test]
    fn append_follows_a_rename_and_ends_with_its_database() {
        let mut meta = with_users();
        set_grant(&mut meta, "a", Grant::append("db")).unwrap();
        let from = ContainerName { database: "db".into(), retention_policy: None };
        let plan = RenamePlan::new(&meta, from, "new").unwrap();
        run(&mut meta, Command::Rename { plan }).unwrap();
        assert_eq!(meta.users[0].privileges, [Grant::append("new")]);
        run(&mut meta, Command::DropDatabase { name: "new".into() }).unwrap();
        assert!(meta.users[0].privileges.is_empty());
    }
}
