use std::io::Write;
use std::net::{SocketAddr, TcpStream};

use futures_lite::future::{poll_once, yield_now, zip};
use futures_lite::{AsyncReadExt, AsyncWriteExt};
use tidemark_net::socket::system::{SocketConnector, SocketListener, bind_tcp, local_address};
use tidemark_net::socket::{Connector, Listener};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

fn on_core<F: Future<Output = ()> + 'static>(test: fn(Runtime) -> F) {
    let main = move |runtime: Runtime| async move { runtime.timeout(TIMEOUT, test(runtime.clone())).await };
    let start = Instant::now();
    start_core(0, None, 1, main).unwrap().join().unwrap();
    assert!(start.elapsed() < TIMEOUT, "a wakeup was missed");
}

fn listen() -> (SocketListener, SocketAddr) {
    let socket = bind_tcp(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let address = local_address(&socket).unwrap();
    (SocketListener::tcp(socket).unwrap(), address)
}

#[test]
fn another_thread_wakes_a_sleeping_core() {
    on_core(|runtime| async move {
        let ((requests, received), (responder, responses)) = (flume::bounded(1), flume::bounded(1));
        std::thread::spawn(move || received.iter().try_for_each(|number| responder.send(number)));
        for number in 0..2_000 {
            requests.send(number).unwrap();
            assert_eq!(runtime.timeout(Duration::MAX, responses.recv_async()).await, Some(Ok(number)));
        }
    });
}

#[test]
fn timer_waits_its_full_time_and_is_removed_when_dropped() {
    on_core(|runtime| async move {
        let (timers, time, start) = (timers::Timers::default(), Duration::from_millis(3), Instant::now());
        runtime.sleep(time).await;
        assert!(start.elapsed() >= time);
        assert_eq!(poll_once(timers.sleep(TIMEOUT)).await, None);
        assert_eq!(timers.next_deadline(), None);
    });
}

#[test]
fn query_that_keeps_running_is_demoted() {
    on_core(|runtime| async move {
        let core = runtime.clone();
        let query = async move {
            assert!(!core.is_long_query());
            while !core.is_long_query() {
                yield_now().await;
            }
        };
        runtime.run(Priority::Query, query).await.unwrap();
    });
}

#[test]
fn busy_core_transfers_more_than_the_socket_buffers_hold() {
    on_core(|runtime| async move {
        runtime.spawn(Priority::Background, async {
            loop {
                yield_now().await;
            }
        });
        let (listener, address) = listen();
        let (server, client) = zip(listener.accept(), SocketConnector.connect(address)).await;
        let (mut server, mut client) = (server.unwrap().open().unwrap(), client.unwrap());
        let (sent, mut received) = (b"1234567".repeat(1 << 20), vec![0; 7 << 20]);
        let (written, read) = zip(client.write_all(&sent), server.read_exact(&mut received)).await;
        assert!(written.is_ok() && read.is_ok() && sent == received);
    });
}

#[test]
fn end_of_stream_in_the_same_event_as_data_is_seen() {
    on_core(|runtime| async move {
        let (listener, address) = listen();
        TcpStream::connect(address).unwrap().write_all(b"last").unwrap();
        let mut stream = listener.accept().await.unwrap().open().unwrap();
        // Let the reactor consume the event before the first read.
        runtime.sleep(Duration::from_millis(1)).await;
        assert_eq!(stream.read_to_end(&mut Vec::new()).await.unwrap(), 4);
    });
}

#[test]
fn connecting_to_a_closed_port_fails() {
    on_core(|_| async {
        let socket = bind_tcp(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let error = SocketConnector.connect(local_address(&socket).unwrap()).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    });
}
