//! Binds the names in a command to the objects that they meant when its statement was authorized.
//!
//! Commands refer to databases and retention policies by name, and another command may commit first. A bound
//! command never acts on whatever has taken the name.

use tidemark_engine::binary_struct;
use tidemark_engine::data::binary::{BinaryCodec, Malformed};
use tidemark_engine::data::{DatabaseId, RetentionPolicyId};

use crate::{ClusterMeta, Command, ContainerName, DropTarget, Feature, MetaError};

/// The number of [`Command::Bound`].
const BOUND_NUMBER: u8 = 86;

/// A name, and the id of the database or retention policy that had it, if any.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    name: ContainerName,
    id: Option<u64>,
}

/// The command inside [`Command::Bound`], which is not bound again.
#[derive(Debug, Clone, PartialEq)]
pub struct BoundCommand(Box<Command>);

binary_struct!(Binding { name, id });

impl BinaryCodec for BoundCommand {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        match bytes.first() {
            Some(&BOUND_NUMBER) => Err(Malformed("nested bound command")),
            _ => Ok(Self(Box::new(Command::take(bytes)?))),
        }
    }
}

fn id_of(meta: &ClusterMeta, name: &ContainerName) -> Option<u64> {
    let database = meta.database(&name.database)?;
    match &name.retention_policy {
        None => Some(database.id.0),
        Some(policy) => Some(database.retention_policy(policy)?.id.0),
    }
}

fn exists(meta: &ClusterMeta, id: u64) -> bool {
    // Databases and policies share one sequence of ids.
    meta.database_by_id(DatabaseId(id)).is_some() || meta.policy_by_id(RetentionPolicyId(id)).is_some()
}

impl BoundCommand {
    pub(crate) fn feature_level(&self) -> u32 {
        self.0.feature_level()
    }

    /// Returns the command to apply. Fails if an object has a new name, or a name has a new object.
    ///
    /// A drop whose name has a new object is skipped instead. The name was free at some time during the
    /// statement, and the drop would have succeeded then, without effect.
    pub(crate) fn resolve(
        &self,
        names: &[Binding],
        meta: &ClusterMeta,
    ) -> Result<Option<&Command>, MetaError> {
        let is_drop = matches!(*self.0, Command::Drop { .. } | Command::DropContinuousQuery { .. });
        let mut command = Some(&*self.0);
        for Binding { name, id } in names {
            let current = id_of(meta, name);
            if current == *id {
                continue;
            }
            let is_renamed = id.is_some_and(|id| exists(meta, id));
            if is_renamed || (current.is_some() && !is_drop) {
                return Err(MetaError::NameChanged(name.to_string()));
            }
            command = command.filter(|_| current.is_none());
        }
        Ok(command)
    }
}

impl Command {
    /// Binds the names of this command's target, and `other_names`, to what they mean in `meta`. Returns the
    /// command unchanged if it has no such names, or during an upgrade.
    pub fn bind(self, meta: &ClusterMeta, other_names: Vec<ContainerName>) -> Self {
        let mut names = Vec::new();
        for name in self.target().into_iter().chain(other_names) {
            // A policy that does not exist still belongs to one database.
            for name in [ContainerName { retention_policy: None, ..name.clone() }, name] {
                if names.iter().all(|bound: &Binding| bound.name != name) {
                    names.push(Binding { id: id_of(meta, &name), name });
                }
            }
        }
        if names.is_empty() || !meta.supports(Feature::BoundCommands) {
            return self;
        }
        Self::Bound { names, command: BoundCommand(Box::new(self)) }
    }

    /// Returns the existing database or policy that the command of a statement acts on. A name that it
    /// creates is not bound, so that concurrent creations all succeed.
    fn target(&self) -> Option<ContainerName> {
        let (database, policy) = match self {
            Self::Rename { plan } => return Some(plan.from.clone()),
            Self::Drop { target: DropTarget::Database { name: database }, .. }
            | Self::CreateRetentionPolicy { database, .. }
            | Self::CreatePolicyWithLimits { database, .. }
            | Self::CreateContinuousQueryAt { database, .. }
            | Self::DropContinuousQuery { database, .. }
            | Self::SetSeriesLimit { database, .. }
            | Self::SetAppend { database, .. }
            | Self::SetPrivilege { database, .. }
            | Self::RevokePrivilege { database, .. } => (database, None),
            Self::Drop { target: DropTarget::RetentionPolicy { database, name }, .. }
            | Self::SetBucket { database, policy: name, .. }
            | Self::AlterRetentionPolicy { database, name, .. }
            | Self::AlterPolicyWithLimits { database, name, .. }
            | Self::CreateSubscription { database, retention_policy: name, .. }
            | Self::CreateDurableSubscription { database, retention_policy: name, .. }
            | Self::AlterSubscription { database, retention_policy: name, .. }
            | Self::DropSubscription { database, retention_policy: name, .. } => (database, Some(name)),
            _ => return None,
        };
        Some(ContainerName { database: database.clone(), retention_policy: policy.cloned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::apply;
    use crate::apply::owners::tests::cluster;
    use crate::codec::{decode_command, encode_command};
    use tidemark_engine::data::Version;

    fn bound_drop(meta: &mut ClusterMeta) -> Command {
        meta.feature_level = Feature::BoundCommands.level();
        let target = DropTarget::Database { name: "db".to_owned() };
        Command::Drop { version: Version::new(7, 1), target }.bind(meta, Vec::new())
    }

    #[test]
    fn bound_command_round_trips_but_cannot_be_nested() {
        let command = bound_drop(&mut cluster(2));
        assert_eq!(command.number(), BOUND_NUMBER);
        assert_eq!(decode_command(&encode_command(&command)).as_ref(), Ok(&command));
        let nested = Command::Bound { names: Vec::new(), command: BoundCommand(Box::new(command)) };
        assert!(decode_command(&encode_command(&nested)).is_err());
    }

    #[test]
    fn bound_drop_spares_a_new_database_of_the_same_name() {
        let mut meta = cluster(2);
        let of_existing = bound_drop(&mut meta);
        apply(&mut meta, &of_existing).expect("failed to apply the command");
        let of_missing = bound_drop(&mut meta);
        let create = Command::CreateDatabase { name: "db".to_owned(), spec: None, autocreate: true };
        apply(&mut meta, &create).expect("failed to apply the command");
        for command in [of_existing, of_missing] {
            let mut expected = meta.clone();
            expected.index += 1;
            assert!(apply(&mut meta, &command).is_ok());
            assert_eq!(meta, expected);
        }
    }

    #[test]
    fn bound_drop_is_recorded_and_can_be_repeated() {
        let mut meta = cluster(2);
        let [database, name, query] = ["other", "q", "FROM db.autogen.m"].map(str::to_owned);
        for command in [
            Command::CreateDatabase { name: database.clone(), spec: None, autocreate: true },
            Command::CreateContinuousQuery { database, name, query },
        ] {
            apply(&mut meta, &command).expect("failed to apply the command");
        }
        let command = bound_drop(&mut meta);
        let dropped = [(); 2].map(|()| apply(&mut meta, &command).map(|it| it.dropped_shards.is_empty()));
        assert_eq!((dropped, meta.removals.len()), ([Ok(false), Ok(true)], 1));
    }
}
