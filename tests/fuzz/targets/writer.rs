//! Runs the write path against a backend that discards the batches, and checks the heap at every wait.

use std::rc::Rc;
use std::sync::Arc;

use tidemark::write::{Backend, Consistency, NewGroup, RoutedBatch, WriteError, WriteRequest, Writer};
use tidemark_engine::data::{DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId, Version};
use tidemark_engine::store::WriteOutcome;
use tidemark_line_protocol::Precision;
use tidemark_memory::{Overdraft, Pool};
use tidemark_meta::{ClusterMeta, DatabaseInfo, MetaError, RetentionPolicyInfo, ShardGroupInfo, ShardInfo};
use tidemark_runtime::heap::live_bytes;

const GROUP_NS: i64 = 100;

struct CheckingBackend {
    meta: Arc<ClusterMeta>,
    bodies: Pool,
    idle_bytes: u64,
}

impl Backend for CheckingBackend {
    fn metadata(&self) -> Arc<ClusterMeta> {
        Arc::clone(&self.meta)
    }

    async fn create_shard_group(&self, _: NewGroup<'_>) -> Result<(), MetaError> {
        Ok(())
    }

    fn next_write_version(&self) -> Version {
        Version::new(1, 1)
    }

    async fn write(
        &self,
        batches: Vec<RoutedBatch>,
        _: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        self.yield_now().await;
        batches.iter().map(|_| Ok(WriteOutcome::default())).collect()
    }

    async fn yield_now(&self) {
        // The writer's own pool is a quarter of the allowance. Some small tables are not counted.
        let limit = self.bodies.allowance() / 4 + self.bodies.used() + (512 << 10);
        let held = live_bytes().saturating_sub(self.idle_bytes);
        assert!(held <= limit, "BUG: a write holds {held} bytes, but may hold {limit}");
    }
}

fn metadata() -> ClusterMeta {
    let mut policy = RetentionPolicyInfo {
        id: RetentionPolicyId(2),
        name: "p".to_owned(),
        duration: 0,
        shard_group_duration: GROUP_NS,
        replica_n: 1,
        shard_groups: Default::default(),
        subscriptions: Vec::new(),
        durable_subscriptions: Vec::new(),
        bucket: Default::default(),
        write_limits: Default::default(),
    };
    for id in 0..500 {
        policy.shard_groups.insert(Arc::new(ShardGroupInfo {
            id: ShardGroupId(id),
            start: id as i64 * GROUP_NS,
            end: (id as i64 + 1) * GROUP_NS,
            deleted_at: None,
            type_authority: NodeId(1),
            last_delete: Version::default(),
            fingerprint: 0,
            shards: vec![ShardInfo { id: ShardId(id), epoch: 0, owners: Vec::new() }],
        }));
    }
    let database = DatabaseInfo {
        id: DatabaseId(1),
        name: "d".to_owned(),
        default_retention_policy: "p".to_owned(),
        retention_policies: vec![Arc::new(policy)],
        continuous_queries: Vec::new(),
        series_limit: Default::default(),
    };
    ClusterMeta { databases: vec![Arc::new(database)], ..ClusterMeta::default() }
}

pub fn write_lines(body: &[u8], allowance: u64) {
    // Like the server's pool, this one grants any claim while it is nearly empty.
    let bodies = Pool::for_requests(
        "requests",
        allowance / 4 * 3,
        allowance,
        Overdraft::default(),
        Rc::new(|| Box::pin(std::future::pending())),
    );
    let meta = Arc::new(metadata());
    let backend = CheckingBackend { meta, bodies: bodies.clone(), idle_bytes: live_bytes() };
    let request = WriteRequest {
        database: "d",
        retention_policy: "",
        destination_id: None,
        precision: Precision::Nanosecond,
        consistency: Consistency::Any,
        now: 0,
        unsigned: true,
        validate_keys: false,
    };
    let _ = futures_lite::future::block_on(Writer::with_memory(backend, bodies).write_lines(&request, body));
}
