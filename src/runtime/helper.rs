//! The process's thread for blocking work other than file I/O.

use crate::host::deprioritize_thread;

/// Capacity of the helper thread's queue. Further work is rejected. The thread hashes passwords, so a longer
/// queue suggests a password-guessing attack.
const HELPER_QUEUE_MAX: usize = 1024;

type Work = Box<dyn FnOnce() + Send>;

/// Returns the queue of the process's helper thread, starting the thread on first use.
fn helper() -> &'static flume::Sender<Work> {
    static HELPER: std::sync::OnceLock<flume::Sender<Work>> = std::sync::OnceLock::new();
    HELPER.get_or_init(|| {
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
    })
}

/// Queues `work` for the helper thread, or drops it if the queue is full.
pub(crate) fn offload(work: Work) {
    let _ = helper().try_send(work);
}
