//! ID newtypes. The metadata store assigns the IDs. Paths on disk use the IDs instead of user-supplied names.

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl From<$name> for u64 {
            fn from(id: $name) -> Self {
                id.0
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id!(
    /// A shard: one hash partition of a shard group, and the unit of placement. Unique in the cluster.
    ShardId
);
id!(
    /// A shard group: all shards of one retention policy for one time range. Unique in the cluster.
    ShardGroupId
);
id!(
    /// A database.
    DatabaseId
);
id!(
    /// A retention policy. Unique in the cluster, not only in its database.
    RetentionPolicyId
);
id!(
    /// A node of the cluster.
    NodeId
);

/// A shard to read, and the shard group whose field types it uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardRef {
    pub shard: ShardId,
    pub group: ShardGroupId,
}
