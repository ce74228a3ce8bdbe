//! RPC tests over loopback sockets between two cores, each with its own io_uring.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Instant;

use tidemark_net::socket::system::{SocketConnector, SocketListener, bind_tcp, local_address};
use tidemark_runtime::core_thread::{Features, Io, start_core};

use super::*;

const IO: Io = Io::Ring(Features::Deferred);
const WRITES: usize = 200;
/// Long, because the machine may be busy with other tests.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Responds to a scan with an endless stream, and echoes other requests.
struct EndlessScan;

impl Service for EndlessScan {
    fn serve(
        &self,
        _: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        mut responder: Box<dyn Responder>,
    ) -> LocalFuture<()> {
        Box::pin(async move {
            while method == RpcMethod::Scan && responder.send(vec![1; 100_000]).await.is_ok() {}
            let _ = responder.send(body).await;
        })
    }
}

fn handshaker(runtime: Runtime, node: u64) -> Handshaker {
    let auth = RpcAuth { secret: Some(Secret::new(b"the same")), ..RpcAuth::default() };
    let handshaker = Handshaker::new(runtime, Rc::new(SocketConnector), auth);
    handshaker.set_identity(1, NodeId(node));
    handshaker
}

async fn serve(runtime: Runtime, socket: OwnedFd, stopped: flume::Receiver<()>) {
    let server = Server::start(handshaker(runtime, 2), 64 << 20, Rc::new(EndlessScan));
    let listener = SocketListener::tcp(socket).unwrap();
    futures_lite::future::or(server.accept(listener), async {
        let _ = stopped.recv_async().await;
    })
    .await;
}

/// Sends small writes while scans saturate the bulk connection. Returns the sorted write latencies and the
/// number of bytes scanned.
async fn run_client(runtime: Runtime, address: SocketAddr) -> (Vec<Duration>, usize) {
    let peers = Peers::start(handshaker(runtime.clone(), 1), true);
    let nodes = vec![member(2, address)];
    peers.update_membership(NodeId(1), &ClusterMeta { cluster_id: 1, nodes, ..ClusterMeta::default() });
    let large = vec![7; 20 << 20];
    let started = Instant::now();
    let response = peers.call(NodeId(2), RpcMethod::Write, large.clone(), TIMEOUT).await;
    assert!(
        response.is_ok_and(|response| response == large),
        "large echo request failed after {:?}",
        started.elapsed()
    );
    println!("round trip of {} bytes took {:?}", large.len(), started.elapsed());
    let scanned = Rc::new(Cell::new(0));
    for _ in 0..4 {
        let (peers, scanned) = (peers.clone(), Rc::clone(&scanned));
        runtime.spawn(Priority::Query, async move {
            let mut chunks = peers.stream(NodeId(2), RpcMethod::Scan, vec![], TIMEOUT).await.unwrap();
            while let Ok(Some(chunk)) = chunks.next().await {
                scanned.set(scanned.get() + chunk.len());
            }
        });
    }
    let mut latencies = Vec::new();
    for _ in 0..WRITES {
        let started = Instant::now();
        assert_eq!(peers.call(NodeId(2), RpcMethod::Write, vec![1; 100], TIMEOUT).await, Ok(vec![1; 100]));
        latencies.push(started.elapsed());
        runtime.sleep(Duration::from_millis(1)).await;
    }
    latencies.sort_unstable();
    (latencies, scanned.get())
}

#[test]
fn writes_complete_while_scans_saturate_bulk_connection() {
    let socket = bind_tcp(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let address = local_address(&socket).unwrap();
    let (stop, stopped) = flume::bounded::<()>(0);
    let serving = start_core(IO, 0, None, 1, move |runtime| serve(runtime, socket, stopped)).unwrap();
    let client = start_core(IO, 1, None, 2, move |runtime| run_client(runtime, address)).unwrap();
    let (latencies, scanned) = client.join().unwrap();
    drop(stop);
    serving.join().unwrap();
    let [p50, p99] = [WRITES / 2, WRITES * 99 / 100].map(|index| latencies[index]);
    println!("write latency: p50 {p50:?}, p99 {p99:?}, with {} MB of concurrent scans", scanned / 1_000_000);
    assert!(scanned > 1_000_000, "scans transferred only {scanned} bytes");
}
