//! Finds the shard groups that a write would create, so that one that needs too many is refused before it
//! has created them. Each costs a change of the cluster metadata, and stays until it expires.

use std::cell::RefCell;
use std::collections::BTreeSet;

use tidemark_line_protocol::{Point, Rejection, Sink, SinkAction};
use tidemark_meta::{RetentionPolicyInfo, shard_group};

use super::window::WriteWindow;

/// A write creates this many shard groups before it counts the rest, which parses its body again. Live
/// writes and sorted bulk loads need fewer.
pub(super) const UNCOUNTED_GROUPS_MAX: u64 = 16;

/// Collects the start of each missing shard group, and pauses once it has more than `groups_max`. It can find
/// too few, because existing groups of another duration divide new ones.
pub(super) struct NewGroupProbe<'a> {
    pub policy: &'a RetentionPolicyInfo,
    pub window: WriteWindow,
    pub groups_max: u64,
    pub starts: &'a RefCell<BTreeSet<i64>>,
}

impl NewGroupProbe<'_> {
    pub(super) fn is_exceeded(&self) -> bool {
        self.starts.borrow().len() as u64 > self.groups_max
    }

    /// The nodes of a B-tree are about half full.
    pub(super) fn allocated_bytes(&self) -> usize {
        3 * size_of::<i64>() * self.starts.borrow().len()
    }
}

impl Sink for NewGroupProbe<'_> {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        let time = point.timestamp;
        if self.window.contains(time) && self.policy.group_at(time).is_none() {
            self.starts.borrow_mut().insert(shard_group::bounds(time, self.policy.shard_group_duration).0);
        }
        if self.is_exceeded() { SinkAction::Pause } else { SinkAction::Continue }
    }

    fn reject(&mut self, _: u32, _: &Rejection<'_>) {}
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::write::Writer;
    use crate::write::tests::{fake_backend, request};

    const HOUR: i64 = 3_600_000_000_000;
    const GROUPS_MAX: u64 = 40;

    /// Writes two points in each of these hours before the present, both buffered and streamed.
    fn check(hours: std::ops::Range<i64>, duration: i64, status: u16, groups_created: u64) {
        let line = |hour| format!("m v=1 {}\n", request("").now - hour * HOUR);
        let body: String = hours.clone().chain(hours).map(line).collect();
        for is_streamed in [false, true] {
            let mut writer = Writer::new(fake_backend(duration));
            writer.buffers.groups_max = GROUPS_MAX;
            let result = if is_streamed {
                let mut stream = writer.stream_to_db().expect("failed to start a streaming write");
                body.as_bytes().chunks(100).for_each(|chunk| block_on(stream.push(chunk)));
                block_on(stream.finish())
            } else {
                block_on(writer.write_lines(&request(""), body.as_bytes()))
            };
            let actual = (result.map_or_else(|it| it.status(), |_| 204), writer.backend().groups_created());
            assert_eq!(actual, (status, groups_created), "streamed: {is_streamed}");
        }
    }

    #[test]
    fn write_that_needs_too_many_groups_is_refused_before_it_creates_them() {
        check(0..40, 0, 204, 40);
        check(0..41, 0, 413, UNCOUNTED_GROUPS_MAX);
        check(0..1000, 0, 413, UNCOUNTED_GROUPS_MAX);
    }

    #[test]
    fn expired_points_need_no_group() {
        check(0..1000, 29 * HOUR + HOUR / 2, 400, 30);
    }
}
