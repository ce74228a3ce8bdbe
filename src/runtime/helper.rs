//! The process's thread for blocking work other than file I/O.

use crate::host::deprioritize_thread;

/// Capacity of the helper thread's queue. Further work is rejected. The thread hashes passwords, so a longer
/// queue suggests a password-guessing attack.
const HELPER_QUEUE_MAX: usize = 1024;

type Work = Box<dyn FnOnce() + Send>;

/// The queue of the process's helper thread, which starts on first use.
static HELPER: std::sync::LazyLock<flume::Sender<Work>> = std::sync::LazyLock::new(|| {
    let (sender, receiver) = flume::bounded::<Work>(HELPER_QUEUE_MAX);
    std::thread::Builder::new()
        .name("helper".to_owned())
        .spawn(move || {
            deprioritize_thread();
            for work in receiver {
                work();
            }
        })
        .expect("failed to spawn the helper thread");
    sender
});

/// Queues `work` for the helper thread, or drops it if the queue is full.
pub(crate) fn offload(work: Work) {
    let _ = HELPER.try_send(work);
}
