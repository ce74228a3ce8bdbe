//! RPC tests over loopback sockets between two cores, each with its own io_uring.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Instant;

use tidemark_net::socket::uring::{SocketConnector, SocketListener, bind_tcp, local_address};
use tidemark_runtime::glommio::start_core;

use super::*;

const IO_MEMORY_BYTES: usize = 4 << 20;
const WRITES: usize = 200;
/// Long, because the machine may be busy with other tests.
const TIME: Duration = Duration::from_secs(60);

/// Responds to a scan with an endless stream, and echoes other requests.
struct Endless;

impl Service for Endless {
    fn serve(&self, _: NodeId, call: Call, body: Vec<u8>, mut answer: Box<dyn Answer>) -> LocalFuture<()> {
        Box::pin(async move {
            while call == Call::Scan && answer.send(vec![1; 100_000]).await.is_ok() {}
            let _ = answer.send(body).await;
        })
    }
}

fn greeter(runtime: Runtime, node: u64) -> Greeter {
    let access = Access { secret: Some(Secret::new(b"the same")), ..Access::default() };
    let greeter = Greeter::new(runtime, Rc::new(SocketConnector), access);
    greeter.call_itself(1, NodeId(node));
    greeter
}

async fn serve(runtime: Runtime, socket: OwnedFd, stopped: flume::Receiver<()>) {
    let server = Server::start(greeter(runtime, 2), 64 << 20, Rc::new(Endless));
    let listener = SocketListener::tcp(socket).unwrap();
    futures_lite::future::or(server.accept(listener), async {
        let _ = stopped.recv_async().await;
    })
    .await;
}

/// Sends small writes while scans saturate the bulk connection. Returns the sorted write latencies and the
/// number of bytes scanned.
async fn ask(runtime: Runtime, address: SocketAddr) -> (Vec<Duration>, usize) {
    let peers = Peers::start(greeter(runtime.clone(), 1), true);
    let nodes = vec![member(2, address)];
    peers.follow(NodeId(1), &Data { cluster_id: 1, nodes, ..Data::default() });
    let large = vec![7; 20 << 20];
    let begun = Instant::now();
    let answer = peers.call(NodeId(2), Call::Write, large.clone(), TIME).await;
    assert!(answer.is_ok_and(|answer| answer == large), "after {:?}", begun.elapsed());
    println!("round trip of {} bytes took {:?}", large.len(), begun.elapsed());
    let scanned = Rc::new(Cell::new(0));
    for _ in 0..4 {
        let (peers, scanned) = (peers.clone(), Rc::clone(&scanned));
        runtime.spawn(Priority::Query, async move {
            let mut pieces = peers.stream(NodeId(2), Call::Scan, vec![], TIME).await.unwrap();
            while let Ok(Some(piece)) = pieces.next().await {
                scanned.set(scanned.get() + piece.len());
            }
        });
    }
    let mut took = Vec::new();
    for _ in 0..WRITES {
        let begun = Instant::now();
        assert_eq!(peers.call(NodeId(2), Call::Write, vec![1; 100], TIME).await, Ok(vec![1; 100]));
        took.push(begun.elapsed());
        runtime.sleep(Duration::from_millis(1)).await;
    }
    took.sort_unstable();
    (took, scanned.get())
}

#[test]
fn writes_are_answered_beside_scans_that_fill_their_connection() {
    let socket = bind_tcp(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let address = local_address(&socket).unwrap();
    let (stop, stopped) = flume::bounded::<()>(0);
    let serving =
        start_core(0, None, IO_MEMORY_BYTES, 1, move |runtime| serve(runtime, socket, stopped)).unwrap();
    let asking = start_core(1, None, IO_MEMORY_BYTES, 2, move |runtime| ask(runtime, address)).unwrap();
    let (took, scanned) = asking.join().unwrap();
    drop(stop);
    serving.join().unwrap();
    let [half, most] = [WRITES / 2, WRITES * 99 / 100].map(|at| took[at]);
    println!(
        "write latency: p50 {half:?}, p99 {most:?}, with {} MB of concurrent scans",
        scanned / 1_000_000
    );
    assert!(scanned > 1_000_000, "{scanned} bytes of scans");
}
