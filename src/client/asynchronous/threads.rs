//! A bounded pool of threads that run blocking jobs for futures.
//!
//! A job is queued only as long as its [`Task`] exists, so the queue is never longer than the number of live
//! futures. Threads start on demand, and exit when they are idle or the pool is dropped. Jobs are never run
//! or dropped under the lock, because a job may own the last reference to the pool.

use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

/// The maximum number of threads, which allows enough concurrent requests to keep a server's cores busy. If
/// you change it, update the documentation of the parent module.
pub(super) const THREADS_MAX: usize = 32;

/// How long a thread waits for another job before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

type Job = Box<dyn FnOnce() + Send>;

/// The earliest start of a job, and a sequence number that makes the key unique.
type JobKey = (Instant, u64);

#[derive(Default)]
pub(super) struct ThreadPool(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    jobs: BTreeMap<JobKey, Job>,
    next_sequence: u64,
    thread_count: usize,
    /// Threads that are running a job.
    busy_threads: usize,
    is_closed: bool,
}

impl ThreadPool {
    /// Queues `work` to run at `start` or later. Fails if the pool has no thread and cannot start one.
    pub fn spawn<T: Send + 'static>(
        &self,
        start: Instant,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<Task<T>> {
        let (sender, result) = flume::bounded(1);
        let job = Box::new(move || {
            // Sending fails if the task was dropped.
            let _ = sender.send(panic::catch_unwind(AssertUnwindSafe(work)));
        });
        let mut state = self.0.state();
        if state.thread_count - state.busy_threads <= state.jobs.len() && state.thread_count < THREADS_MAX {
            let shared = Arc::clone(&self.0);
            match thread::Builder::new().name("tidemark-client".to_owned()).spawn(move || shared.run_jobs()) {
                Ok(_) => state.thread_count += 1,
                Err(error) if state.thread_count == 0 => return Err(error),
                // An existing thread will run the job.
                Err(_) => {}
            }
        }
        state.next_sequence += 1;
        let key = (start, state.next_sequence);
        state.jobs.insert(key, job);
        self.0.changed.notify_one();
        Ok(Task { shared: Arc::clone(&self.0), key, result })
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        self.0.state().is_closed = true;
        self.0.changed.notify_all();
    }
}

impl Shared {
    fn run_jobs(&self) {
        while let Some(job) = self.next_job() {
            job();
            self.state().busy_threads -= 1;
        }
    }

    /// Waits until a job is due. Returns `None` if the thread should exit.
    fn next_job(&self) -> Option<Job> {
        let idle_until = Instant::now() + IDLE_TIMEOUT;
        let mut state = self.state();
        loop {
            let now = Instant::now();
            let until = match state.jobs.keys().next() {
                Some((start, _)) if *start <= now => break,
                Some((start, _)) => *start,
                None if state.is_closed || idle_until <= now => {
                    state.thread_count -= 1;
                    return None;
                }
                None => idle_until,
            };
            state = self.changed.wait_timeout(state, until - now).unwrap_or_else(PoisonError::into_inner).0;
        }
        state.busy_threads += 1;
        let job = state.jobs.pop_first().map(|(_, job)| job);
        if !state.jobs.is_empty() {
            // This thread may have been the only one that knew when the next job is due.
            self.changed.notify_one();
        }
        job
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A handle to a job. Dropping it discards the job if it has not started.
pub(super) struct Task<T> {
    shared: Arc<Shared>,
    key: JobKey,
    result: flume::Receiver<thread::Result<T>>,
}

impl<T> Task<T> {
    /// Waits for the result of the job, or resumes its panic. If the future is dropped, a later call still
    /// gets the result.
    pub async fn join(&self) -> T {
        let result = self.result.recv_async().await.expect("BUG: a task was joined twice");
        result.unwrap_or_else(|panic| panic::resume_unwind(panic))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        let job = state.jobs.remove(&self.key);
        if job.is_some() && state.jobs.is_empty() {
            // Threads that were waiting for this job to be due are now idle.
            self.shared.changed.notify_all();
        }
        drop(state);
        drop(job);
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn threads_are_bounded_and_dropped_tasks_never_run() {
        let pool = ThreadPool::default();
        let (on_start, started) = flume::unbounded();
        let (release, released) = flume::unbounded::<()>();
        let spawn = |number: usize| {
            let (on_start, released) = (on_start.clone(), released.clone());
            pool.spawn(Instant::now(), move || (on_start.send(number), released.recv())).unwrap()
        };
        let mut tasks: Vec<_> = (0..500).map(spawn).collect();
        assert_eq!(started.iter().take(THREADS_MAX).max(), Some(THREADS_MAX - 1));
        assert_eq!(pool.0.state().thread_count, THREADS_MAX);

        let last = tasks.pop().unwrap();
        drop(tasks);
        assert_eq!(pool.0.state().jobs.len(), 1);
        drop((release, on_start));
        let _ = block_on(last.join());
        assert_eq!(started.iter().collect::<Vec<_>>(), [499]);
    }

    #[test]
    fn delayed_jobs_do_not_hold_threads() {
        let pool = ThreadPool::default();
        let tomorrow = Instant::now() + Duration::from_secs(86_400);
        let delayed: Vec<_> = (0..2 * THREADS_MAX).map(|_| pool.spawn(tomorrow, || ()).unwrap()).collect();
        let soon = Instant::now() + Duration::from_millis(10);
        assert!(block_on(pool.spawn(soon, Instant::now).unwrap().join()) >= soon);

        let shared = Arc::downgrade(&pool.0);
        drop((pool, delayed));
        let deadline = Instant::now() + Duration::from_secs(60);
        while shared.strong_count() > 0 {
            assert!(Instant::now() < deadline, "threads outlive their pool");
            thread::sleep(Duration::from_millis(1));
        }
    }
}
