//! Checks the table of memory limits in `docs/sizing.md` against the code that divides the budget.

use tidemark_engine::pool::PoolLimits;
use tidemark_memory::QueryPool;

use super::manual::root;
use crate::support::Node;
use shares::MemoryShares;

// The server's crate does not export this module, and its metrics show only some of the limits.
#[allow(dead_code)]
#[path = "../../../src/server/cores/memory.rs"]
mod shares;

const MIB: u64 = 1 << 20;

/// The cores and the budget, in MiB, of the table's machines.
const MACHINES: [(u64, u64); 4] = [(1, 256), (2, 2048), (4, 8192), (16, 32768)];

/// Returns the table's rows for one machine: the start of the label, and the bytes.
fn limits(cores: u64, budget_mib: u64) -> Vec<(&'static str, u64)> {
    let core = MemoryShares::of_core(budget_mib * MIB / cores);
    let store = PoolLimits::split(core.store);
    let per_node = [
        ("Write requests", core.writes),
        ("Write cache", store.write_bytes),
        ("Recent series", store.index_bytes),
        ("Block cache", store.block_cache_bytes),
        ("Running queries", store.query_bytes),
        ("Compaction", store.compaction_bytes),
        ("Connections", core.connections),
        ("Query requests", core.query_requests),
        ("Forms", core.anonymous_requests),
        ("Schema cache", core.schema_cache),
        ("Rejected lines", core.rejects),
        ("Series filters", core.known_series),
        ("Queues of plain subscriptions", core.subscriptions),
        ("Writes that wait for a durable subscription", core.outboxes),
        ("Delivery of durable subscriptions", core.durable_queues),
        ("Requests from other nodes", core.rpc_requests),
        ("Writes on their way", core.deliveries),
        ("Hints", core.pending_hints),
        ("A metadata snapshot", core.meta_snapshot),
        ("One write", core.writes),
        ("One query request", core.query_allowance()),
    ];
    let single = [
        ("One running query", QueryPool::new(cores as usize, store.query_bytes).query_limit()),
        ("One form", core.anonymous_requests),
        ("Compiling one regular expression", core.writes),
        ("The names of one shard group", core.group_names),
        ("Requests from one core", core.mailbox),
    ];
    per_node.into_iter().map(|(label, bytes)| (label, bytes * cores)).chain(single).collect()
}

#[test]
fn memory_table_has_the_limits_of_the_source() {
    let page = std::fs::read_to_string(root().join("docs/sizing.md")).expect("failed to read the page");
    let table = page.lines().skip_while(|line| !line.starts_with("| MiB |")).skip(2);
    let rows: Vec<Vec<&str>> = table
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.split('|').skip(1).map(str::trim).collect::<Vec<_>>())
        .filter(|cells| !cells[1].is_empty())
        .collect();
    for (column, (cores, budget_mib)) in MACHINES.into_iter().enumerate() {
        let mut expected = limits(cores, budget_mib);
        expected.insert(0, ("The budget", budget_mib * MIB));
        assert_eq!(rows.len(), expected.len(), "the number of rows");
        for (row, (label, bytes)) in rows.iter().zip(expected) {
            assert!(row[0].starts_with(label), "expected the row {label:?}, found {row:?}");
            assert_eq!(row[1 + column].replace(',', ""), (bytes / MIB).to_string(), "{label}, {cores} cores");
        }
    }
}

#[test]
fn server_applies_the_documented_limits() {
    let (cores, budget_mib) = MACHINES[1];
    let node = Node::start(&format!("[engine]\ncores = {cores}\nmemory = \"{budget_mib}m\""));
    let metrics = node.client().request("GET", "/metrics", &[], b"").body;
    let check = |label: &str, pool: &str| {
        let prefix = format!("tidemark_{pool}_limit_bytes{{");
        let values = metrics.lines().filter_map(|line| line.strip_prefix(&prefix)?.rsplit(' ').next());
        let bytes: u64 = values.map(|value| value.parse::<u64>().expect(value)).sum();
        assert!(limits(cores, budget_mib).contains(&(label, bytes)), "{label} has {bytes} bytes");
    };
    check("Write cache", "write_pool");
    check("Recent series", "index_pool");
    check("Block cache", "block_cache");
    check("Running queries", "query_pool");
    check("Compaction", "compaction_pool");
    check("Connections", "connection_pool");
    check("Requests from other nodes", "rpc_pool");
}
