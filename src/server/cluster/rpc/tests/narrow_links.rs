//! RPC tests over links with limited bandwidth and a delay.

use tidemark_engine::task::join::join_all;
use tidemark_net::socket::sim::{Timer, Wire};

use super::*;

const NARROW: u64 = 256_000;
const TIMEOUT: Duration = Duration::from_secs(5);
const CHUNK_BYTES: usize = 50_000;

/// Responds with as many bytes as the request starts with. Never responds to a schema query, and stores a
/// write unless its response is empty.
struct Source;

impl Service for Source {
    fn serve(
        &self,
        _: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        mut responder: Box<dyn Responder>,
    ) -> LocalFuture<()> {
        Box::pin(async move {
            if method == RpcMethod::Schema {
                return std::future::pending().await;
            }
            let bytes = u32::from_le_bytes(*body.first_chunk().unwrap()) as usize;
            if method == RpcMethod::Write && bytes > 0 {
                responder.record_stored();
            }
            for sent in (0..bytes).step_by(CHUNK_BYTES) {
                let _ = responder.send(vec![1; CHUNK_BYTES.min(bytes - sent)]).await;
            }
        })
    }
}

fn body(request_bytes: usize, response_bytes: u32) -> Vec<u8> {
    let mut body = response_bytes.to_le_bytes().to_vec();
    body.resize(request_bytes.max(body.len()), 0);
    body
}

/// Node 1 with eight cores, and node 2 with one.
struct Lab {
    runtime: Runtime,
    network: Network,
    cores: Vec<Peers>,
    far: Peers,
    _servers: Vec<Rc<Server>>,
}

impl Lab {
    fn run(test: impl AsyncFnOnce(&Self) + 'static) {
        let simulation = Simulation::new(1);
        let faults = Faults { delay_percent: 0, chunk_bytes_max: usize::MAX, cut_after_bytes: None };
        let (runtime, network) = (simulation.runtime(), Network::new(1, faults));
        let nodes = [1, 2].map(|node| member(node, SocketAddr::new(host(node), 8088))).to_vec();
        let meta = ClusterMeta { cluster_id: 1, nodes, ..ClusterMeta::default() };
        let mut servers = Vec::new();
        let [cores, far] = [(1, 8), (2, 1)].map(|(node, cores)| {
            let (auth, connector) = (RpcAuth::default(), Rc::new(network.connector(host(node))));
            let handshaker = || Handshaker::new(runtime.clone(), connector.clone(), auth.clone());
            let server = Server::start(handshaker(), 64 << 20, Rc::new(Source));
            let listener = network.listen(SocketAddr::new(host(node), 8088));
            runtime.spawn(Priority::Control, Rc::clone(&server).accept(listener));
            servers.push(server);
            let cores = Vec::from_iter((0..cores).map(|core| Peers::start(handshaker(), core == 0)));
            cores.iter().for_each(|peers| peers.update_membership(NodeId(node), &meta));
            cores
        });
        let lab = Self { runtime, network, cores, far: far[0].clone(), _servers: servers };
        simulation.block_on(async move { test(&lab).await });
    }

    fn shape(&self, bits_per_second: u64, round_trip_ms: u64) {
        let timer = Timer::new(self.runtime.clone(), Runtime::monotonic_ns, Runtime::sleep);
        for (from, to) in [(1, 2), (2, 1)] {
            let wire = Wire::new(timer.clone(), bits_per_second, Duration::from_millis(round_trip_ms / 2));
            self.network.set_wire(host(from), host(to), Some(&wire));
        }
    }

    async fn timed<T>(&self, work: impl Future<Output = T>) -> (T, u64) {
        let started_ms = self.runtime.monotonic_ms();
        (work.await, self.runtime.monotonic_ms() - started_ms)
    }

    /// Sends a bulk request from a core of node 1, and returns the size of the response.
    async fn transfer(&self, core: usize, request: usize, response: u32) -> Result<usize, RpcError> {
        let call = self.cores[core].call_bulk(NodeId(2), RpcMethod::Write, body(request, response), TIMEOUT);
        call.await.map(|response| response.len())
    }

    /// Sends heartbeats until `work` ends, and checks that they are fast enough to prevent an election.
    async fn with_heartbeats<T>(&self, work: impl Future<Output = T>) -> T {
        let heartbeat = async || {
            let call = self.cores[0].call(NodeId(2), RpcMethod::Raft, body(50, 0), TIMEOUT);
            let (response, elapsed_ms) = self.timed(call).await;
            assert!(response.is_ok() && elapsed_ms < 500, "{response:?} after {elapsed_ms} ms");
            assert_ne!(self.cores[0].state(NodeId(2)), NodeState::Unreachable);
            assert_ne!(self.far.state(NodeId(1)), NodeState::Unreachable);
            self.runtime.sleep(Duration::from_millis(100)).await;
        };
        heartbeat().await;
        futures_lite::future::or(work, async {
            loop {
                heartbeat().await;
            }
        })
        .await
    }

    /// Reads a scan, and returns its last window.
    async fn scan(&self, bytes: u32, pause: Duration) -> Option<u32> {
        let stream = self.cores[0].stream(NodeId(2), RpcMethod::Scan, body(0, bytes), TIMEOUT);
        let (mut stream, mut received, mut window) = (stream.await.unwrap(), 0, None);
        while let Some(chunk) = stream.next().await.unwrap() {
            received += chunk.len();
            if let Some(wanted) = stream.wanted_window() {
                stream.set_window(wanted);
                window = Some(wanted);
            }
            self.runtime.sleep(pause).await;
        }
        assert_eq!(received, bytes as usize);
        window
    }
}

#[test]
fn transfers_outlast_their_timeout_and_do_not_delay_heartbeats() {
    let check = |bits_per_second: u64, cores: usize, request: usize, response: u32| {
        Lab::run(async move |lab| {
            lab.shape(bits_per_second, 100);
            let transfers = join_all((0..cores).map(|core| lab.transfer(core, request, response)).collect());
            let (results, elapsed_ms) = lab.with_heartbeats(lab.timed(transfers)).await;
            assert_eq!(results, vec![Ok(response as usize); cores]);
            let needed_ms = (cores * request.max(response as usize)) as u64 * 8_000 / bits_per_second;
            assert!(elapsed_ms * 10 < needed_ms * 13, "{elapsed_ms} ms instead of {needed_ms}");
        });
    };
    check(NARROW, 1, 1_000_000, 1);
    check(NARROW, 1, 0, 1_000_000);
    check(NARROW, 8, 150_000, 1);
    check(NARROW, 8, 0, 150_000);
    check(2_000_000, 8, 600_000, 1);
}

#[test]
fn calls_that_wait_for_their_turn_do_not_time_out() {
    for (request, response) in [(5_000, 1), (0, 5_000)] {
        Lab::run(async move |lab| {
            lab.shape(NARROW, 100);
            let transfers = join_all((0..200).map(|_| lab.transfer(0, request, response)).collect());
            assert_eq!(transfers.await, vec![Ok(response as usize); 200]);
        });
    }
}

#[test]
fn stuck_handler_times_out_beside_a_moving_transfer() {
    Lab::run(async |lab| {
        lab.shape(NARROW, 100);
        let stuck = lab.timed(lab.cores[0].call(NodeId(2), RpcMethod::Schema, vec![], TIMEOUT));
        let (moved, (response, elapsed_ms)) =
            futures_lite::future::zip(lab.transfer(0, 300_000, 300_000), stuck).await;
        assert_eq!(moved, Ok(300_000));
        assert!(matches!(response, Err(RpcError::Unknown(_))), "{response:?}");
        assert!((5_000..6_000).contains(&elapsed_ms), "{elapsed_ms} ms");
    });
}

#[test]
fn transfer_fails_within_its_timeout_when_the_link_is_cut() {
    for (request, response) in [(1_000_000, 1), (0, 1_000_000)] {
        Lab::run(async move |lab| {
            lab.shape(NARROW, 100);
            let cut = async {
                lab.runtime.sleep(Duration::from_secs(8)).await;
                lab.network.set_link_open(host(2), host(1), false);
            };
            let ((result, elapsed_ms), ()) =
                futures_lite::future::zip(lab.timed(lab.transfer(0, request, response)), cut).await;
            assert_eq!(matches!(result, Err(RpcError::NotSent(_))), request > 0, "{result:?}");
            assert!(result.is_err() && (12_500..13_500).contains(&elapsed_ms), "{elapsed_ms} ms");
            lab.network.set_link_open(host(2), host(1), true);
            assert_eq!(lab.transfer(1, 20_000, 20_000).await, Ok(20_000));
        });
    }
}

#[test]
fn fast_network_is_not_delayed() {
    Lab::run(async |lab| {
        assert_eq!(lab.timed(lab.transfer(0, 5 << 20, 5 << 20)).await, (Ok(5 << 20), 0));
        assert_eq!(lab.timed(lab.scan(5 << 20, Duration::ZERO)).await, (None, 0));
    });
}

#[test]
fn response_window_grows_only_if_the_round_trip_limits_the_stream() {
    Lab::run(async |lab| {
        lab.shape(1_000_000_000, 40);
        // The initial window alone would need six seconds.
        let (window, elapsed_ms) = lab.timed(lab.scan(40 << 20, Duration::ZERO)).await;
        assert!(window >= Some(4 << 20) && elapsed_ms < 2_000, "{window:?}, {elapsed_ms} ms");
        assert_eq!(lab.scan(2 << 20, Duration::from_millis(50)).await, None, "the reader is slow");
    });
    Lab::run(async |lab| {
        lab.shape(2_000_000, 100);
        assert_eq!(lab.scan(1 << 20, Duration::ZERO).await, None, "the link is narrow");
    });
}

#[test]
fn writes_that_exceed_a_narrow_link_do_not_delay_heartbeats() {
    Lab::run(async |lab| {
        lab.shape(NARROW, 100);
        assert_eq!(lab.transfer(0, 100_000, 1).await, Ok(1));
        let hints_arrived_ns = lab.far.hints_arrived_ns();
        let write = async |at: usize| {
            lab.runtime.sleep(Duration::from_millis(500) * at as u32).await;
            lab.timed(lab.cores[at % 8].call(NodeId(2), RpcMethod::Write, body(32_000, 1), TIMEOUT)).await
        };
        let results = lab.with_heartbeats(join_all((0..60).map(write).collect())).await;
        assert!(results[0].0.is_ok() && results.iter().any(|(result, _)| result.is_err()), "{results:?}");
        assert!(results.iter().all(|(_, elapsed_ms)| *elapsed_ms <= 5_000), "a write keeps its deadline");
        let is_shed = |(result, elapsed_ms): &(_, u64)| {
            matches!(result, Err(RpcError::NotSent(_))) && *elapsed_ms < 1_000
        };
        assert!(results.iter().any(is_shed), "{results:?}");
        assert_eq!(lab.far.hints_arrived_ns(), hints_arrived_ns, "these writes are not hints");
    });
}

#[test]
fn hints_count_as_arriving_unless_they_are_rejected() {
    Lab::run(async |lab| {
        lab.shape(NARROW, 100);
        assert_eq!(lab.far.hints_arrived_ns(), None);
        assert_eq!(lab.transfer(0, 100_000, 0).await, Ok(0));
        let first_ns = lab.far.hints_arrived_ns();
        assert!(first_ns.is_some(), "the first request was being received");
        assert_eq!(lab.transfer(0, 100_000, 0).await, Ok(0));
        assert_eq!(lab.far.hints_arrived_ns(), first_ns);
        assert_eq!(lab.transfer(0, 100, 1).await, Ok(1));
        assert!(lab.far.hints_arrived_ns() > first_ns);
    });
}
