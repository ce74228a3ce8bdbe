//! Limits how many repairs of each kind start, so that no kind can starve another.

use super::{RebuildCause, Repair};

/// Limits on concurrent repairs. Rebuilds take long, and must leave room for the others.
const REPAIRS_MAX: usize = 6;
const REBUILDS_MAX: usize = 2;

/// Joining replicas finish in batches, each of which is one change of the metadata.
const FINISH_BATCH_MAX: usize = 1_024;
const FINISH_INTERVAL_NS: u64 = 500_000_000;

#[derive(Default)]
pub(super) struct RepairLimits {
    repairs: usize,
    rebuilds: usize,
    finishing: usize,
    /// The time of the step that started the last batch.
    batch_ns: u64,
}

impl RepairLimits {
    /// Counts a repair as running if there is room for it. `step_ns` is the time of the current step.
    pub(super) fn try_start(&mut self, repair: Repair, step_ns: u64) -> bool {
        match repair {
            // The caller queues these, so that each can start without waiting for a step.
            Repair::Rebuild(_, RebuildCause::Joining) => {}
            Repair::FinishJoining(_) => {
                if self.finishing == 0 && step_ns >= self.batch_ns + FINISH_INTERVAL_NS {
                    self.batch_ns = step_ns;
                }
                if self.batch_ns != step_ns || self.finishing == FINISH_BATCH_MAX {
                    return false;
                }
                self.finishing += 1;
            }
            _ if self.repairs == REPAIRS_MAX || is_rebuild(repair) && self.rebuilds == REBUILDS_MAX => {
                return false;
            }
            _ => {
                self.repairs += 1;
                self.rebuilds += usize::from(is_rebuild(repair));
            }
        }
        true
    }

    pub(super) fn finish(&mut self, repair: Repair) {
        match repair {
            Repair::Rebuild(_, RebuildCause::Joining) => {}
            Repair::FinishJoining(_) => self.finishing -= 1,
            _ => {
                self.repairs -= 1;
                self.rebuilds -= usize::from(is_rebuild(repair));
            }
        }
    }
}

fn is_rebuild(repair: Repair) -> bool {
    matches!(repair, Repair::Rebuild(..) | Repair::Merge(_) | Repair::Salvage(_))
}
