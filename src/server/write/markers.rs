//! Keeps [markers](MARKER_FIELD) from subscriptions and continuous queries. Line protocol cannot express
//! them, and they change the result of no query.

use tidemark_line_protocol::{Point, Rejection, Sink, SinkAction};
use tidemark_model::MARKER_FIELD;

pub(super) fn is_marker(point: &Point<'_>) -> bool {
    matches!(&point.layout.fields[..], [(_, name)] if name == MARKER_FIELD)
}

/// Passes on the points that are not markers.
pub(super) struct WithoutMarkers<S>(pub S);

impl<S: Sink> Sink for WithoutMarkers<S> {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        if is_marker(point) { SinkAction::Continue } else { self.0.point(point) }
    }

    fn reject(&mut self, line: u32, reason: &Rejection<'_>) {
        self.0.reject(line, reason);
    }
}
