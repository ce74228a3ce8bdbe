use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use futures_lite::future::{poll_fn, poll_once, yield_now, zip};
use futures_lite::{AsyncReadExt, AsyncWriteExt};
use tidemark_engine::disk::system::SystemDisk;
use tidemark_engine::disk::{AlignedBuffer, Disk, DiskFile, OpenMode};
use tidemark_net::socket::system::{SocketConnector, SocketListener, bind_tcp, local_address};
use tidemark_net::socket::{Connector, Listener};

use super::*;
use crate::core_thread::start_core;
use crate::{Runtime, SPIN_WAIT_MAX};

const TIMEOUT: Duration = Duration::from_secs(60);

fn backends() -> impl Iterator<Item = Io> {
    Features::ALL.into_iter().map(Io::Ring).chain([Io::RingWithoutGlommio(Features::Deferred), Io::Epoll])
}

/// Runs `test` on epoll, and on io_uring with each level of features.
pub(crate) fn on_cores<F: Future<Output = ()> + 'static>(test: fn(Runtime) -> F) {
    for io in backends() {
        let main =
            move |runtime: Runtime| async move { runtime.timeout(TIMEOUT, test(runtime.clone())).await };
        let start = Instant::now();
        start_core(io, 0, None, 1, main).unwrap().join().unwrap();
        assert!(start.elapsed() < TIMEOUT, "a wakeup was missed on {io:?}");
    }
}

fn listen() -> (SocketListener, SocketAddr) {
    let socket = bind_tcp(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let address = local_address(&socket).unwrap();
    (SocketListener::tcp(socket).unwrap(), address)
}

#[test]
fn another_thread_wakes_a_sleeping_core() {
    on_cores(|runtime| async move {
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
    on_cores(|runtime| async move {
        let (timers, time, start) = (timers::Timers::default(), Duration::from_millis(3), Instant::now());
        runtime.sleep(time).await;
        assert!(start.elapsed() >= time);
        assert_eq!(poll_once(timers.sleep(TIMEOUT)).await, None);
        assert_eq!(timers.next_deadline(), None);
    });
}

#[test]
fn busy_core_transfers_more_than_the_socket_buffers_hold() {
    on_cores(|runtime| async move {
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
    on_cores(|runtime| async move {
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
    on_cores(|_| async {
        let socket = bind_tcp(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let error = SocketConnector.connect(local_address(&socket).unwrap()).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    });
}

#[test]
fn write_to_a_half_closed_peer_waits_without_spinning() {
    on_cores(|runtime| async move {
        let (listener, address) = listen();
        let mut client = TcpStream::connect(address).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let mut server = listener.accept().await.unwrap().open().unwrap();
        let (bytes, polls) = (vec![7; 16 << 20], Cell::new(0));
        let mut write = std::pin::pin!(async move { server.write_all(&bytes).await });
        let mut counted = poll_fn(|cx| {
            polls.update(|polls| polls + 1);
            write.as_mut().poll(cx)
        });
        assert!(runtime.timeout(Duration::from_millis(50), &mut counted).await.is_none());
        assert!(polls.get() < 100, "{} polls", polls.get());
        let reader = std::thread::spawn(move || client.read_exact(&mut vec![0; 16 << 20]));
        counted.await.unwrap();
        reader.join().unwrap().unwrap();
    });
}

#[test]
fn dropping_a_waiting_stream_closes_it() {
    on_cores(|runtime| async move {
        let (listener, address) = listen();
        let (server, client) = zip(listener.accept(), SocketConnector.connect(address)).await;
        let (mut server, mut client) = (server.unwrap().open().unwrap(), client.unwrap());
        assert!(runtime.timeout(Duration::from_millis(1), server.read(&mut [0])).await.is_none());
        drop(server);
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    });
}

/// Counts the steps of a task that never waits, and of one that waits for the other after each step.
#[test]
fn queue_that_often_waits_gets_no_more_than_its_share() {
    fn step(steps: &Cell<u32>) {
        let start = Instant::now();
        while start.elapsed() < Duration::from_micros(600) {}
        steps.update(|steps| steps + 1);
    }
    on_cores(|runtime| async move {
        // Time for which the thread is descheduled counts as run time, which can spoil an attempt.
        loop {
            let (ingest, background) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
            let ((resume, resumed), steps) = (flume::bounded(1), Rc::clone(&background));
            runtime.spawn(Priority::Background, async move {
                while resumed.recv_async().await.is_ok() {
                    step(&steps);
                }
            });
            let busy = runtime.run(Priority::Ingest, async move {
                while ingest.get() < 60 {
                    step(&ingest);
                    let _ = resume.try_send(());
                    yield_now().await;
                }
            });
            busy.await.unwrap();
            if (8..=13).contains(&background.get()) {
                return;
            }
        }
    });
}

#[test]
fn tasks_continue_after_a_slice_that_looks_like_a_pause() {
    on_cores(|runtime| async move {
        for _ in 0..2 {
            std::thread::sleep(Duration::from_millis(25));
            yield_now().await;
        }
        runtime.run(Priority::Ingest, async { std::thread::sleep(Duration::from_millis(25)) }).await.unwrap();
    });
}

#[test]
fn core_finishes_its_writes_before_it_exits() {
    for io in backends() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().to_owned();
        let core = start_core(io, 0, None, 1, |_| async move {
            let file = SystemDisk::new(root).open("f", OpenMode::WriteDurable).await.unwrap();
            let mut buffer = AlignedBuffer::new();
            buffer.resize(1 << 20);
            let mut write = Box::pin(file.write_at(0, buffer));
            poll_once(&mut write).await;
            std::mem::forget(write);
        });
        core.unwrap().join().unwrap();
        assert_eq!(dir.path().join("f").metadata().unwrap().len(), 1 << 20, "{io:?}");
    }
}

#[test]
fn task_dropped_with_its_core_may_spawn_another() {
    struct SpawnsOnDrop(Runtime, flume::Sender<()>);
    impl Drop for SpawnsOnDrop {
        fn drop(&mut self) {
            Priority::ALL.into_iter().for_each(|priority| self.0.spawn(priority, async {}));
            let _ = self.1.send(());
        }
    }
    for io in backends() {
        let (dropped, was_dropped) = flume::bounded(1);
        let core = start_core(io, 0, None, 1, move |runtime| async move {
            let guard = SpawnsOnDrop(runtime.clone(), dropped);
            runtime.spawn(Priority::Background, async move {
                let _guard = guard;
                loop {
                    yield_now().await;
                }
            });
        });
        core.unwrap().join().unwrap();
        assert_eq!(was_dropped.try_recv(), Ok(()));
    }
}

#[test]
fn spinning_receive_also_gets_slow_responses() {
    let waits = [Duration::ZERO, SPIN_WAIT_MAX / 2, SPIN_WAIT_MAX * 20];
    for io in backends() {
        let ((requests, received), (responder, responses)) = (flume::bounded(1), flume::bounded(1));
        let cpu = crate::host::detect().cpus.first().copied();
        let core = start_core(io, 0, cpu, 1, move |runtime| async move {
            for wait in waits {
                requests.send(wait).unwrap();
                assert_eq!(runtime.recv_spinning(&responses).await, Some(wait));
            }
            drop(requests);
            assert_eq!(runtime.recv_spinning(&responses).await, None);
        });
        for wait in received {
            std::thread::sleep(wait);
            responder.send(wait).unwrap();
        }
        drop(responder);
        core.unwrap().join().unwrap();
    }
}

#[test]
#[ignore = "starves concurrent tests of CPU time"]
fn core_starts_on_a_cpu_that_is_busy_with_other_threads() {
    let (running, stopped) = flume::bounded::<()>(0);
    for stopped in vec![stopped; 16] {
        std::thread::spawn(move || while !stopped.is_disconnected() {});
    }
    let (started, all_started) = flume::unbounded();
    for _ in 0..500 {
        let start = |core| {
            let started = started.clone();
            let main = move |_| async move { started.send(()) };
            start_core(Io::Ring(Features::Deferred), core, Some(0), 1, main).unwrap()
        };
        let cores = Vec::from_iter((0..20).map(start));
        assert!((0..20).all(|_| all_started.recv_timeout(TIMEOUT).is_ok()), "a core failed to start");
        // Detaching a thread while it exits can crash in glibc (its bug 19951).
        cores.into_iter().for_each(|core| core.join().unwrap().unwrap());
    }
    drop(running);
}

#[test]
fn core_without_waiting_tasks_releases_its_executor() {
    for io in backends() {
        let is_released = std::thread::spawn(move || {
            let executor = Executor::install(io, false).unwrap();
            crate::backend::run(&executor, 1, |runtime| async move { runtime.sleep(SPIN_WAIT_MAX).await });
            Rc::strong_count(&executor) == 1
        });
        assert!(is_released.join().unwrap(), "{io:?}");
    }
}
