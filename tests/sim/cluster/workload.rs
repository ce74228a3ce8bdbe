//! The clients: writers that overwrite, delete, change field types and drop the database, and a reader.

use std::collections::BTreeSet;
use std::rc::Rc;

use tidemark::write::Consistency;
use tidemark_engine::task::join::join_all;
use tidemark_model::Value;
use tidemark_query::result::{Cell, CollectingSink};

use super::checks::{Response, g2, g3, g4, survivor};
use super::disks::operation_of;
use super::history::{Action, Key, Operation, OperationId, Point, SERIES, SLOTS, Values, slot_time};
use super::names::database;
use super::run::Run;
use super::world::{RunningNode, TIMED_OUT};
use crate::oracle::Random;

const QUERY: &str = "SELECT v::integer, v::string FROM m, t GROUP BY s";

const LEVELS: [Consistency; 5] =
    [Consistency::Any, Consistency::One, Consistency::One, Consistency::Quorum, Consistency::All];

/// The maximum pause between two requests of a client. Requests account for most of a seed's cost.
const WRITE_PAUSE_MAX_MS: u64 = 1_200;
const QUERY_PAUSE_MAX_MS: u64 = 2_000;

/// Enough simultaneous writes to fill the window of each of two peers, so that the rest share a request.
const BURST_WRITES: usize = 12;

/// A client's connection to a core of a node.
pub struct Client {
    pub node: usize,
    pub running: RunningNode,
    pub core: usize,
}

impl Run {
    /// Connects to a data node if it is running.
    pub fn connect(&self, node: usize, random: &mut Random) -> Option<Client> {
        let running = self.world.running(node)?;
        let core = random.below(running.node.core_count() as u64) as usize;
        Some(Client { node, running, core })
    }

    pub fn connect_to_any(&self, random: &mut Random) -> Option<Client> {
        let nodes: Vec<_> = self.data_nodes().filter(|node| self.world.running(*node).is_some()).collect();
        self.connect(*nodes.get(random.below(nodes.len() as u64) as usize)?, random)
    }

    pub async fn execute_statement(&self, client: &Client, text: &str) -> Result<(), String> {
        let request = client.running.node.query(client.core, text);
        let result = self.world.send_request(&client.running, request).await.map(drop);
        self.trace(|| format!("{text} through node {}: {result:?}", client.node + 1));
        result
    }

    pub async fn send_lines(&self, client: &Client, level: Consistency, lines: &str) -> Result<(), String> {
        let request = client.running.node.write_with_consistency(level, client.core, lines);
        self.world
            .send_request(&client.running, async { request.await.map_err(|error| error.to_string()) })
            .await
    }

    /// Writes and deletes through random nodes until the workload ends.
    pub async fn run_writer(self: Rc<Self>, mut random: Random) {
        while self.has_workload.get() {
            if let Some(client) = self.connect_to_any(&mut random) {
                // Dropping the sender wakes a task that is waiting to kill this node.
                self.kill_triggers.borrow_mut().remove(&client.node);
                match random.below(40) {
                    0..3 => self.delete(&client, &mut random).await,
                    3 => self.drop_measurement(&client).await,
                    4 if random.below(3) == 0 => Box::pin(self.write_burst(&client, &mut random)).await,
                    _ => self.write(&client, &mut random).await,
                }
            }
            self.sleep_ms(10 + random.below(WRITE_PAUSE_MAX_MS)).await;
        }
    }

    /// Queries random nodes until the workload ends.
    pub async fn run_reader(self: Rc<Self>, mut random: Random) {
        while self.has_workload.get() {
            if let Some(client) = self.connect_to_any(&mut random) {
                self.query(&client).await;
            }
            self.sleep_ms(random.below(QUERY_PAUSE_MAX_MS)).await;
        }
    }

    /// Reads all data, and checks the response.
    pub async fn query(&self, client: &Client) -> Response {
        let start_ns = self.now_ns();
        let result =
            self.world.send_request(&client.running, client.running.node.query(client.core, QUERY)).await;
        let (values, warnings, error) = match result {
            Ok(sink) => (values_of(&sink), sink.messages.into_iter().map(|(_, text)| text).collect(), None),
            Err(error) => (Values::new(), Vec::new(), Some(error)),
        };
        let (node, process, end_ns) = (client.node, client.running.process, self.now_ns());
        let response = Response { node, process, start_ns, end_ns, values, warnings, error };
        self.trace(|| format!("{response}: {} rows", response.values.len()));
        self.count("queries", 1);
        self.count("warnings", u64::from(!response.warnings.is_empty()));
        self.observe_metadata();
        let history = self.history.borrow();
        self.check("G2", g2::check_origins(&history, &response.values, &response));
        self.check("G3", g3::check(self, &response));
        self.check("G4", g4::check_response(&history, &response));
        response
    }

    async fn write(&self, client: &Client, random: &mut Random) {
        // Skip level `any` if hints expire, because a write stored only as a hint would be lost.
        let levels = &LEVELS[usize::from(self.world.shape.hint_max_age.is_some())..];
        let level = levels[random.below(levels.len() as u64) as usize];
        let keys = self.choose_keys(random);
        let view = || client.running.node.cores().view().current();
        let before = view();
        let point = |key: &Key| Point {
            key: *key,
            shard: key.shard(&before).map(|shard| shard.id),
            stored_on: BTreeSet::new(),
            destroyed_by: None,
        };
        let points = keys.iter().map(point).collect();
        let id = self.begin(client, Action::Write { level, core: client.core, points });
        let lines: String = keys.iter().map(|key| key.line(id)).collect();
        let lines = lines.repeat(1 + self.rows_per_write.get() / keys.len());
        let result = self.send_lines(client, level, &lines).await;
        self.check("survivor", survivor::check(self, id, &result));
        let after = view();
        if database(&before).map(|database| database.id) == database(&after).map(|database| database.id) {
            for point in self.history.borrow_mut().operations[id].points_mut() {
                point.shard = point.shard.or_else(|| Some(point.key.shard(&after)?.id));
            }
        }
        self.trace(|| {
            let keys: Vec<String> = keys.iter().map(Key::to_string).collect();
            format!(
                "write #{id} of {} at {level:?} through node {}: {result:?}",
                keys.join(" "),
                client.node + 1
            )
        });
        self.end(id, &result);
    }

    async fn write_burst(&self, client: &Client, random: &mut Random) {
        let forks = (0..BURST_WRITES).map(|_| Random::new(random.next()));
        join_all(forks.map(async |mut random| self.write(client, &mut random).await).collect()).await;
        self.count("bursts", 1);
    }

    /// Returns the points of a recent write, or new points of one measurement and type.
    fn choose_keys(&self, random: &mut Random) -> BTreeSet<Key> {
        let history = self.history.borrow();
        if random.below(4) == 0
            && let Some(recent) = history.operations.iter().rev().nth(random.below(20) as usize)
            && !recent.points().is_empty()
        {
            return recent.points().iter().map(|point| point.key).collect();
        }
        // The type of `t` changes with each drop. A few writes use the other type, and may be rejected.
        let measurement = if random.below(4) == 0 { "t" } else { "m" };
        let parity = (self.measurement_drops.get() + u64::from(random.below(6) == 0)) % 2;
        let count = 1 + random.below(4);
        let key = |_| {
            let slot = random.below(SLOTS as u64);
            let slot = if measurement == "t" { slot / 2 * 2 + parity } else { slot };
            Key { measurement, series: random.below(SERIES), slot: slot as i64 }
        };
        (0..count).map(key).collect()
    }

    async fn delete(&self, client: &Client, random: &mut Random) {
        let (series, first) = (random.below(SERIES), random.below(SLOTS as u64) as i64);
        let slots = first..SLOTS.min(first + 1 + random.below(SLOTS as u64 / 2) as i64);
        let (start, end) = (slot_time(slots.start), slot_time(slots.end));
        let from = if first % 2 == 0 { "m" } else { "/^m/" };
        let text = format!("DELETE FROM {from} WHERE s = '{series}' AND time >= {start} AND time < {end}");
        let action =
            Action::Delete { measurement: "m", series: series..series + 1, slots, undone: BTreeSet::new() };
        self.remove(client, action, &text, "deletes").await;
    }

    async fn drop_measurement(&self, client: &Client) {
        self.measurement_drops.set(self.measurement_drops.get() + 1);
        let action =
            Action::Delete { measurement: "t", series: 0..SERIES, slots: 0..SLOTS, undone: BTreeSet::new() };
        // The measurement has only this field, so both statements have the same effect.
        let number = self.history.borrow().operations.len();
        match number % 2 {
            0 => self.remove(client, action, "DROP MEASUREMENT t", "dropped measurements").await,
            _ => self.remove(client, action, "DROP FIELD v FROM t", "dropped fields").await,
        }
    }

    pub async fn drop_database(&self, client: &Client) {
        self.may_lack_database.set(true);
        self.remove(client, Action::DropDatabase, "DROP DATABASE db", "dropped databases").await;
    }

    /// Drops the database once, and creates it whenever it is missing, until the workload ends.
    pub async fn run_database_recreation(self: Rc<Self>, mut random: Random) {
        self.sleep_ms(4_000 + random.below(10_000)).await;
        if let Some(client) = self.connect_to_any(&mut random).filter(|_| self.has_workload.get()) {
            self.drop_database(&client).await;
        }
        while self.has_workload.get() {
            self.restore_database(&mut random).await;
            self.sleep_ms(500).await;
        }
    }

    async fn remove(&self, client: &Client, action: Action, text: &str, event: &'static str) {
        let id = self.begin(client, action);
        self.trace(|| format!("delete #{id} starts: {text}"));
        let result = self.execute_statement(client, text).await;
        self.count(event, u64::from(result.is_ok()));
        self.end(id, &result);
    }

    fn begin(&self, client: &Client, action: Action) -> OperationId {
        self.history.borrow_mut().begin(Operation {
            action,
            node: client.node,
            process: client.running.process,
            clocks_agree: self.timeline.borrow_mut().clocks_agree(self.now_ns()),
            start_ns: self.now_ns(),
            end_ns: None,
            is_acknowledged: false,
        })
    }

    fn end(&self, id: OperationId, result: &Result<(), String>) {
        let operation = &mut self.history.borrow_mut().operations[id];
        operation.is_acknowledged = result.is_ok();
        operation.end_ns = (!result.as_ref().is_err_and(|error| error == TIMED_OUT)).then(|| self.now_ns());
        self.count(if result.is_ok() { "acknowledged" } else { "failed" }, 1);
    }
}

fn values_of(sink: &CollectingSink) -> Values {
    let mut values = Values::new();
    for series in &sink.series {
        for row in 0..series.rows() {
            let Cell::Time(time) = series.values[0].get(row) else { panic!("a row has no time") };
            let value = series.values[1..].iter().find_map(|cells| match cells.get(row) {
                Cell::Integer(id) => Some(Value::Integer(id)),
                Cell::String(text) => Some(Value::String(text)),
                _ => None,
            });
            let id = value.map_or(OperationId::MAX, |value| operation_of(&value));
            values.extend(Key::parse(&series.name, &series.tags[0].1, time).map(|key| (key, id)));
        }
    }
    values
}
