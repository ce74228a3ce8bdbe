//! Recognizes the commands of statements that would change nothing, and so need not be logged.

use super::apply;
use crate::{ClusterMeta, Command, MetaError, Outcome};

/// Returns the outcome that `command` has in `meta`, or `None` if it must be logged. The result stands only
/// if `meta` has reached a [settled index](crate::raft::MetaStore::settled_index) of the statement.
pub fn outcome_if_unchanged(meta: &ClusterMeta, command: &Command) -> Option<Result<Outcome, MetaError>> {
    if command.feature_level() > meta.feature_level {
        return None;
    }
    let mut next = meta.clone();
    let outcome = apply(&mut next, command);
    next.index = meta.index;
    // This is cheap, because `Arc` skips the contents of shared values that are `Eq`.
    (outcome.is_err() || next == *meta).then_some(outcome)
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::Version;

    use super::*;
    use crate::apply::owners::tests::cluster;
    use crate::{DropTarget, FEATURE_LEVEL, Privilege, RetentionPolicyChange, RetentionPolicySpec};

    /// Runs `command` twice, and checks which of the runs are logged.
    #[track_caller]
    fn check(command: Command, expected: [bool; 2]) {
        let mut meta = ClusterMeta { feature_level: FEATURE_LEVEL, ..cluster(3) };
        let user = Command::CreateUser { name: "u".to_owned(), hash: String::new(), admin: false };
        apply(&mut meta, &user).expect("failed to create the user");
        let is_logged = [(); 2].map(|()| {
            let bound = command.clone().bind(&meta, Vec::new());
            let (skipped, logged) = (outcome_if_unchanged(&meta, &bound), apply(&mut meta, &bound));
            assert!(skipped.as_ref().is_none_or(|skipped| *skipped == logged), "{skipped:?}, {logged:?}");
            skipped.is_none()
        });
        assert_eq!(is_logged, expected, "{command:?}");
    }

    #[test]
    fn only_changes_are_logged() {
        let (db, user) = (|| "db".to_owned(), || "u".to_owned());
        let create = |name: &str, spec| Command::CreateDatabase { name: name.into(), spec, autocreate: true };
        let spec = RetentionPolicySpec { name: "p".to_owned(), ..Default::default() };
        let change = RetentionPolicyChange { replica_n: Some(3), ..Default::default() };
        let (once, never) = ([true, false], [false; 2]);
        check(create("db", None), never);
        check(create("db", Some(spec.clone())), never);
        check(create("new", Some(spec.clone())), once);
        check(Command::CreateRetentionPolicy { database: db(), spec, make_default: true }, once);
        check(Command::AlterRetentionPolicy { database: db(), name: "autogen".to_owned(), change }, once);
        check(
            Command::Drop { version: Version::new(7, 1), target: DropTarget::Database { name: db() } },
            once,
        );
        check(Command::DropContinuousQuery { database: db(), name: "q".to_owned() }, never);
        check(Command::SetPrivilege { user: user(), database: db(), privilege: Privilege::Read }, once);
        check(Command::SetAdmin { user: user(), admin: false }, never);
        check(Command::DropUser { name: user() }, once);
    }
}
