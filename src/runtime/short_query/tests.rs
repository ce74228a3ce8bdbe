use std::cell::Cell;

use futures_lite::future::yield_now;

use super::*;
use crate::Runtime;
use crate::executor::tests::on_cores;

/// Spins for `time`, yielding every 100 µs. As in [`ShortQuery`], the time between polls does not count.
async fn work(mut time: Duration) {
    while !time.is_zero() {
        let step_start = Instant::now();
        while step_start.elapsed() < Duration::from_micros(100) {
            std::hint::spin_loop();
        }
        time = time.saturating_sub(step_start.elapsed());
        yield_now().await;
    }
}

/// Spins for less than the long query threshold, and returns whether the running query is still short.
///
/// Returns `None` if the query was demoted and the threshold has passed since `created_at`. The thread
/// may then have been descheduled during a poll, which counts as run time, so the caller must try again.
async fn stays_short(core: &Runtime, created_at: Instant) -> Option<bool> {
    work(SHORT_QUERY_MAX / 4).await;
    let is_short = !core.is_long_query();
    (is_short || created_at.elapsed() <= SHORT_QUERY_MAX).then_some(is_short)
}

/// Returns whether a new query that does little work stays short.
async fn new_query_stays_short(runtime: &Runtime) -> bool {
    loop {
        let (core, created_at) = (runtime.clone(), Instant::now());
        let query = async move { stays_short(&core, created_at).await };
        if let Some(is_short) = runtime.run(Priority::Query, query).await.unwrap() {
            return is_short;
        }
    }
}

#[test]
fn brief_query_is_not_demoted() {
    on_cores(|runtime| async move { assert!(new_query_stays_short(&runtime).await) });
}

#[test]
fn demoted_long_query_still_receives_messages() {
    on_cores(|runtime| async move {
        let (request_sender, requests) = flume::bounded::<u32>(1);
        let (response_sender, responses) = flume::bounded::<u32>(1);
        std::thread::spawn(move || response_sender.send(requests.recv().unwrap() + 1));
        let core = runtime.clone();
        let query = async move {
            let was_long = core.is_long_query();
            work(SHORT_QUERY_MAX * 2).await;
            request_sender.send_async(20).await.expect("the responder thread has exited");
            let response = responses.recv_async().await.ok();
            (was_long, core.is_long_query(), response)
        };
        assert_eq!(runtime.run(Priority::Query, query).await, Some((false, true, Some(21))));
    });
}

#[test]
fn query_marked_as_long_is_demoted_immediately() {
    on_cores(|runtime| async move {
        let core = runtime.clone();
        let result = runtime.run(Priority::Query, async move {
            let before = core.is_long_query();
            core.mark_long_query().await;
            let after = core.is_long_query();
            // One query marking itself as long must not affect the next query.
            (before, after, new_query_stays_short(&core).await)
        });
        assert_eq!(result.await, Some((false, true, true)));
    });
}

#[test]
fn query_starts_inline_and_detaches_on_request() {
    on_cores(|runtime| async move {
        let core = runtime.clone();
        let (result_sender, result) = flume::unbounded();
        let connection = Rc::new(Cell::new(Priority::Interactive));
        runtime.spawn_with_dynamic_priority(connection, async move {
            let done = Rc::new(Cell::new(false));
            let is_done = Rc::clone(&done);
            core.begin_query(async move { is_done.set(true) }, || false).await;
            assert!(done.get(), "a short query must complete inline");
            // A query that only waits is not demoted, so it leaves this task by detaching.
            let (resume, resumed) = flume::bounded::<()>(1);
            let waiting = async move { resumed.recv_async().await.unwrap() };
            let detached = futures_lite::future::poll_once(core.begin_query(waiting, || true)).await;
            assert!(detached.is_some(), "the query did not detach");
            resume.send_async(()).await.expect("the detached query was dropped");
            loop {
                let (chunks, received) = flume::unbounded();
                let first = received.clone();
                let (query_core, created_at) = (core.clone(), Instant::now());
                let query = async move {
                    let _ = chunks.send(stays_short(&query_core, created_at).await);
                    work(SHORT_QUERY_MAX * 2).await;
                    let _ = chunks.send(Some(!query_core.is_long_query()));
                };
                core.begin_query(query, move || !first.is_empty()).await;
                let inline_chunks = received.len();
                let is_short_at_first = received.recv_async().await.unwrap();
                let is_short_at_end = received.recv_async().await.unwrap();
                if is_short_at_first.is_some() {
                    let _ = result_sender.send((inline_chunks, is_short_at_first, is_short_at_end));
                    return;
                }
            }
        });
        assert_eq!(result.recv_async().await, Ok((1, Some(true), Some(false))));
    });
}

#[test]
fn query_that_keeps_running_is_demoted() {
    on_cores(|runtime| async move {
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
