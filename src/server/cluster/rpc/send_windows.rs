//! The send window for each peer, which all cores share. See [`tidemark_net::mux::send_window`].

use std::collections::BTreeMap;

use tidemark_engine::data::NodeId;
use tidemark_net::mux::send_window::{SendWindow, SharedWindow};
use tidemark_runtime::{Runtime, SharedSlots};

/// Far more than the nodes of any cluster. A connection to a further node gets a window of its own.
const WINDOWS_MAX: usize = 4_096;

/// A window outlives its connections, so that the first scan after a pause does not start slowly.
#[derive(Clone)]
pub struct SendWindows(SharedSlots<BTreeMap<NodeId, SharedSlots<SendWindow>>>);

impl Default for SendWindows {
    fn default() -> Self {
        Self(SharedSlots::new(1))
    }
}

impl SendWindows {
    /// Returns the window for `node`. Processes without a node ID are unrelated, and share none.
    pub(super) fn get(&self, node: NodeId, runtime: &Runtime) -> PeerWindow {
        let window = self.0.with(0, |windows| {
            if node != NodeId(0) && windows.len() < WINDOWS_MAX {
                windows.entry(node).or_insert_with(|| SharedSlots::new(1));
            }
            windows.get(&node).cloned()
        });
        PeerWindow { window: window.unwrap_or_else(|| SharedSlots::new(1)), runtime: runtime.clone() }
    }
}

/// One core's access to the window for a peer.
#[derive(Clone)]
pub(super) struct PeerWindow {
    window: SharedSlots<SendWindow>,
    runtime: Runtime,
}

impl PeerWindow {
    /// See [`SendWindow::is_narrow`].
    pub(super) fn is_narrow(&self) -> bool {
        self.access(|window| window.is_narrow())
    }

    /// See [`SendWindow::take_narrowness_change`].
    pub(super) fn take_narrowness_change(&self) -> Option<bool> {
        self.access(SendWindow::take_narrowness_change)
    }

    /// See [`SendWindow::reset`].
    pub(super) fn reset(&self) {
        self.access(SendWindow::reset);
    }

    fn access<T>(&self, access: impl FnOnce(&mut SendWindow) -> T) -> T {
        self.window.with(0, |window| {
            window.set_time(self.runtime.monotonic_ms(), self.runtime.wall_ns() / 1_000_000);
            access(window)
        })
    }
}

impl SharedWindow for PeerWindow {
    fn with(&self, access: &mut dyn FnMut(&mut SendWindow)) {
        self.access(access);
    }
}
