use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::task::Waker;
use std::time::Instant;

use super::*;
use crate::kernel::{COMPLETIONS_MAX, SUBMISSIONS_MAX};

const FOREVER: Duration = Duration::MAX;

/// Runs `test` with a new ring at each level of features.
fn on_rings(test: impl Fn(Rc<Ring>)) {
    for features in Features::ALL {
        let ring = Ring::install(features).unwrap();
        assert!(ring.kernel.borrow().features <= features);
        test(ring);
    }
}

fn run(ring: &Ring, mut operation: Operation) -> (io::Result<usize>, AlignedBuffer) {
    loop {
        match Pin::new(&mut operation).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => return output,
            Poll::Pending => ring.wait(),
        }
    }
}

fn sockets() -> (Rc<UnixStream>, UnixStream) {
    let (near, far) = UnixStream::pair().unwrap();
    (Rc::new(near), far)
}

fn filled(bytes: usize) -> AlignedBuffer {
    let mut buffer = AlignedBuffer::new();
    buffer.extend_from_slice(&(0..bytes).map(|at| (at % 251) as u8).collect::<Vec<_>>());
    buffer
}

fn wait_until_idle(ring: &Ring) {
    while ring.slots.borrow().in_flight() > 0 {
        ring.wait();
    }
}

#[test]
fn written_bytes_are_read_back_up_to_the_end_of_the_file() {
    on_rings(|ring| {
        let file = Rc::new(tempfile::tempfile().unwrap());
        let (written, buffer) = run(&ring, ring.write(file.clone(), 10, filled(5000), 1000));
        assert_eq!((written.unwrap(), buffer.len()), (4000, 5000));
        run(&ring, ring.sync_data(file.clone())).0.unwrap();
        let (count, read) = run(&ring, ring.read(file.clone(), 10, 1 << 20));
        assert_eq!((count.unwrap(), read.as_slice()), (4000, &buffer.as_slice()[1000..]));
        assert!(run(&ring, ring.read(file, 4010, 1)).1.is_empty());
    });
}

#[test]
fn failed_write_returns_its_error_and_buffer() {
    on_rings(|ring| {
        let full = Rc::new(File::options().write(true).open("/dev/full").unwrap());
        let (result, buffer) = run(&ring, ring.write(full, 0, filled(10), 0));
        assert_eq!((result.unwrap_err().raw_os_error(), buffer.len()), (Some(libc::ENOSPC), 10));
        assert!(!ring.is_writing());
    });
}

#[test]
fn dropped_write_keeps_its_buffer_and_file_until_it_completes() {
    on_rings(|ring| {
        let file = Rc::new(tempfile::tempfile().unwrap());
        drop(ring.write(file.clone(), 0, filled(1 << 20), 0));
        // This would take the place of a freed buffer.
        let _other = std::hint::black_box(vec![0xff_u8; 1 << 20]);
        assert!(ring.is_writing() && Rc::strong_count(&file) == 2);
        wait_until_idle(&ring);
        assert!(!ring.is_writing() && Rc::strong_count(&file) == 1);
        let mut bytes = Vec::new();
        (&*file).read_to_end(&mut bytes).unwrap();
        assert!(bytes == filled(1 << 20).as_slice());
    });
}

#[test]
fn dropped_wait_is_canceled_and_closes_its_socket() {
    on_rings(|ring| {
        for is_submitted in [false, true] {
            let (near, mut far) = sockets();
            let waits = (ring.ready(near, Direction::Read), ring.timeout(FOREVER));
            if is_submitted {
                ring.poll();
            }
            assert!(!waits.0.is_complete() && !waits.1.is_complete());
            drop(waits);
            wait_until_idle(&ring);
            ring.poll();
            assert_eq!(far.read(&mut [0]).unwrap(), 0);
        }
    });
}

#[test]
fn late_cancellation_spares_the_next_operation_in_the_slot() {
    on_rings(|ring| {
        let (near, _far) = sockets();
        let first = ring.ready(near.clone(), Direction::Write);
        let stale = first.key.unwrap();
        run(&ring, first).0.unwrap();
        let second = ring.ready(near, Direction::Read);
        ring.cancel(stale);
        ring.wait();
        assert!(!second.is_complete());
    });
}

#[test]
fn more_operations_than_either_queue_holds_all_complete() {
    on_rings(|ring| {
        let (near, mut far) = sockets();
        let count = 5 * COMPLETIONS_MAX.max(SUBMISSIONS_MAX);
        let waits: Vec<_> = (0..count).map(|_| ring.ready(near.clone(), Direction::Read)).collect();
        ring.poll();
        assert!(ring.backlog.borrow().is_empty() && !waits.iter().any(Operation::is_complete));
        // All complete at once.
        far.write_all(b"x").unwrap();
        wait_until_idle(&ring);
        for wait in waits {
            assert_eq!(run(&ring, wait).0.unwrap(), libc::POLLIN as usize);
        }
        assert_eq!(Rc::strong_count(&near), 1);
    });
}

#[test]
fn signals_interrupt_the_sleep_but_no_operation() {
    extern "C" fn ignore(_: libc::c_int) {}
    // SAFETY: the handler does nothing, and a zeroed `sigaction` has no flags, such as `SA_RESTART`.
    let thread = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = ignore as *const () as usize;
        assert_eq!(libc::sigaction(libc::SIGUSR2, &action, std::ptr::null_mut()), 0);
        libc::pthread_self()
    };
    on_rings(|ring| {
        let ((near, mut far), (stop, stopped)) = (sockets(), std::sync::mpsc::channel::<()>());
        let signaler = std::thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(1)).is_err() {
                // SAFETY: the test's thread joins this one.
                unsafe { libc::pthread_kill(thread, libc::SIGUSR2) };
            }
            far.write_all(b"x").unwrap();
        });
        let readable = ring.ready(near, Direction::Read);
        // Only a signal can end these waits.
        (0..10).for_each(|_| ring.wait());
        assert!(!readable.is_complete());
        stop.send(()).unwrap();
        run(&ring, readable).0.unwrap();
        signaler.join().unwrap();
    });
}

#[test]
fn timeout_waits_its_full_time() {
    on_rings(|ring| {
        let (start, delay) = (Instant::now(), Duration::from_millis(5));
        assert_eq!(run(&ring, ring.timeout(delay)).0.unwrap_err().raw_os_error(), Some(libc::ETIME));
        assert!(start.elapsed() >= delay);
    });
}

#[test]
fn finish_completes_writes_and_cancels_waits_even_if_they_were_leaked() {
    on_rings(|ring| {
        let (file, (near, _far)) = (Rc::new(tempfile::tempfile().unwrap()), sockets());
        let eventfd = Rc::new(rustix::event::eventfd(0, rustix::event::EventfdFlags::empty()).unwrap());
        let waits = [ring.ready(near, Direction::Read), ring.timeout(FOREVER), ring.notified(eventfd)];
        ring.poll();
        std::mem::forget(ring.write(file.clone(), 0, filled(1 << 20), 0));
        ring.finish();
        assert!(waits.iter().all(Operation::is_complete));
        assert_eq!(file.metadata().unwrap().len(), 1 << 20);
    });
}

#[test]
fn dropped_ring_completes_its_writes() {
    on_rings(|ring| {
        let file = Rc::new(tempfile::tempfile().unwrap());
        drop((ring.write(file.clone(), 0, filled(100), 0), ring.timeout(FOREVER), ring));
        assert_eq!((file.metadata().unwrap().len(), Rc::strong_count(&file)), (100, 1));
        assert!(Ring::current().is_none());
    });
}
