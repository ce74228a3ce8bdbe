//! Tests of how a shard owner (a node that stores a replica of the shard) handles writes from other nodes.

use std::net::IpAddr;
use std::rc::Rc;

use tidemark::cluster::replication::remote_write::{
    ReplicaService, ReplicaWriteResult, decode_fields_response, decode_write_results, encode_batch,
    encode_fields_request,
};
use tidemark::cluster::{Handshaker, Peers, RpcAuth};
use tidemark_engine::data::{Batch, BatchBuilder};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, SeriesKey, Value};
use tidemark_net::socket::sim::{Faults, Network};
use tidemark_runtime::sim::Simulation;

use crate::node::Node;

/// Returns a one-row batch in the form that a coordinator sends to replicas.
pub fn row(series: &SeriesKey, field: &str, value: i64) -> Batch {
    let (mut builder, mut values) = (BatchBuilder::new(), Vec::new());
    let series = builder.add_series(series.hash(), &series.0);
    let layout = builder.add_layout(b"m", [(FieldType::Integer, field.as_bytes())].into_iter());
    put_value(&mut values, &Value::Integer(value));
    builder.add_row(series, layout, 2, &values);
    let mut batch = builder.finish(7, 2);
    batch.mark_types_checked();
    batch
}

#[test]
fn replica_stores_remote_writes_or_reports_why_not() {
    let simulation = Simulation::new(5);
    let sim = simulation.clone();
    simulation.block_on(async move {
        let node = Node::start(&sim, &SimDisk::new(5), 2).await.expect("failed to start the node");
        node.query(0, "CREATE DATABASE db").await.expect("failed to create the database");
        node.write(0, "m v=1i 1").await.expect("write failed");
        let cores = node.cores().clone();
        let connector = Network::new(5, Faults::default()).connector(IpAddr::from([10, 0, 0, 1]));
        let handshaker = Handshaker::new(sim.runtime(), Rc::new(connector), RpcAuth::default());
        let replica_service = ReplicaService::new(cores.clone(), Rc::new(Peers::start(handshaker, false)));
        let key = SeriesKey::build(b"m", &[]);
        let meta = cores.view().current();
        let group = meta
            .retention_policy("db", "")
            .expect("no default retention policy")
            .group_at(2)
            .expect("no shard group for the timestamp")
            .clone();
        let shard = group.shard_for(key.hash());
        // `epoch` is the sender's version of the shard's owner list. The replica rejects an outdated one.
        let send = async |field: &str, epoch: u64| {
            let mut body = Vec::new();
            encode_batch(&mut body, shard.id, group.id, epoch, row(&key, field, 2).as_bytes());
            let response = replica_service.write(&body).await.expect("the write request was not decoded");
            decode_write_results(&response, 1).expect("failed to decode the write result").remove(0)
        };
        assert_eq!(send("v", shard.epoch).await, ReplicaWriteResult::Stored);
        assert_eq!(send("v", shard.epoch - 1).await, ReplicaWriteResult::OwnersChanged(shard.epoch));
        let response = node.query(1, "SELECT v FROM m").await.expect("query failed");
        assert_eq!(response.series[0].rows(), 2);

        // A field type introduced by a remote write is enforced from then on.
        assert_eq!(send("w", shard.epoch).await, ReplicaWriteResult::Stored);
        let error = node
            .write(1, "m w=\"text\" 3")
            .await
            .expect_err("a write with a conflicting type succeeded")
            .to_string();
        assert!(error.contains("already exists as type integer"), "{error}");
        let field = |name: &str, field_type| FieldDefinition {
            measurement: b"m".to_vec(),
            field: name.into(),
            field_type,
        };
        let request =
            encode_fields_request(group.id, vec![field("w", FieldType::Float), field("x", FieldType::Float)]);
        let response = replica_service
            .register_fields(&request)
            .await
            .expect("the field registration request was not decoded");
        let registered = vec![field("w", FieldType::Integer), field("x", FieldType::Float)];
        assert_eq!(decode_fields_response(&response), Ok(registered));

        node.query(0, &format!("DROP SHARD {}", shard.id)).await.expect("DROP failed");
        assert_eq!(send("v", shard.epoch).await, ReplicaWriteResult::ShardDropped);
        assert!(replica_service.write(b"no batch").await.is_none());
        node.close().await.expect("failed to close the node");
    });
}
