"""What a history proves about the order of changes, and about the replicas that must hold a write.

Clients cannot see versions, or which replicas stored a write. Wherever the history allows several
explanations, these functions choose the one that favors the server, so a violation holds under all of them.
"""

import math
from collections import defaultdict
from collections.abc import Callable

from .history import Delete, History, Outage, Outcome, Point, Read, Series, Write

# The delay that G3 and G7 allow, in seconds.
GUARANTEED_DELAY = 5.0
# Changes through different nodes are ordered only if they are this far apart (docs/guarantees.md).
ORDERING_MARGIN = 0.010
# The clock of a node that starts without peers can be this far ahead (decision 012).
RESTART_CLOCK_LEAD = 30.0
# The time that nodes get to reconnect after an outage. TCP's backoff grows with the outage's length.
RECONNECT_TIME = 10.0


class Evidence:
    def __init__(self, history: History) -> None:
        self.history = history
        self.writes: dict[Series, dict[Point, list[Write]]] = defaultdict(lambda: defaultdict(list))
        for write in history.writes:
            if write.outcome is not Outcome.NOT_SENT:
                for point in write.points:
                    self.writes[point.series][point].append(write)
        self._deletes = [delete for delete in history.deletes if delete.outcome is not Outcome.NOT_SENT]
        self._deletes_by_point: dict[Point, list[Delete]] = {}
        self._isolated_restarts = [
            restart
            for restart in history.restarts
            if len(self.unreachable(restart.node, restart.start, restart.end, besides=restart.node))
            == history.nodes - 1
        ]

    def deletes(self, point: Point) -> list[Delete]:
        if point not in self._deletes_by_point:
            self._deletes_by_point[point] = [delete for delete in self._deletes if delete.covers(point)]
        return self._deletes_by_point[point]

    def precedes(self, first: Write | Delete, second: Write | Delete) -> bool:
        """Returns whether `second` must win over `first`."""
        if first.outcome is not Outcome.ACKNOWLEDGED:
            return False
        clock_may_lead = any(
            restart.start <= first.end and second.start <= restart.end + RESTART_CLOCK_LEAD
            for restart in self._isolated_restarts
        )
        if clock_may_lead:
            return False
        same_process = first.node == second.node and not self.restarted(first.node, first.start, second.end)
        return first.end + (0 if same_process else ORDERING_MARGIN) < second.start

    def restarted(self, node: int, start: float, end: float) -> bool:
        return any(
            outage.kind == "down" and node in outage.nodes and outage.overlaps(start, end)
            for outage in self.history.outages
        )

    def unreachable(self, node: int, start: float, end: float, besides: int | None = None) -> set[int]:
        """Returns the nodes that `node` could not reach at some time in the range.

        The times in which the node `besides` was down are ignored.
        """
        return {
            other
            for outage in self.history.outages
            if outage.overlaps(start, end) and not (outage.kind == "down" and besides in outage.nodes)
            for other in range(1, self.history.nodes + 1)
            if other != node and outage.separates(node, other)
        }

    def owners(self, series: Series, at: float) -> frozenset[int]:
        """Returns the nodes that may have owned the series up to the time `at`."""
        if any(removal.start <= at for removal in self.history.removals):
            return frozenset(range(1, self.history.nodes + 1))
        return self.history.first_owners[series]

    def is_held(self, write: Write, series: Series, at: float, excluded: set[int] | None = None) -> bool:
        """Returns whether some node outside `excluded` must hold the write at the time `at`.

        An acknowledgment proves as many copies as its level requires, on unknown owners. A later recovery
        proves a copy on every owner. The write is excused if, between two such proofs, enough possible
        holders lost their disks to account for all proven copies.
        """
        history = self.history
        if write.outcome is not Outcome.ACKNOWLEDGED:
            return False
        copies = {"any": 1, "one": 1, "quorum": history.quorum, "all": history.replicas}[write.level]
        may_be_hint = write.level == "any"
        start, proven = write.start, write.end
        recoveries = [time for time in history.recoveries if write.end + GUARANTEED_DELAY <= time < at]
        lost: set[int] = set()
        for end in [*recoveries, at]:
            lost = {
                loss.node
                for loss in history.losses
                if start <= loss.at <= end
                and loss.since <= proven
                and (may_be_hint or (not loss.only_hints and loss.node in self.owners(series, loss.at)))
            }
            if len(lost) >= copies:
                return False
            if end < at:
                copies, may_be_hint, start, proven = history.replicas, False, end, end
        if excluded is None:
            return True
        return not may_be_hint and len(lost | (excluded & self.owners(series, at))) < copies

    def visible_to(self, read: Read) -> Callable[[Write], bool]:
        """Returns a test for the writes that G3 requires the response to reflect."""
        unreachable = self.unreachable(read.node, read.start - RECONNECT_TIME, read.end)

        def is_required(write: Write) -> bool:
            is_own = write.node == read.node and not self.restarted(read.node, write.start, read.end)
            delay = 0 if is_own or write.level == "all" else GUARANTEED_DELAY
            if write.end + delay >= read.start:
                return False
            # A recovery proves nothing to a query that began before it.
            if any(read.start <= time <= read.end for time in self.history.recoveries):
                return False
            return self.is_held(write, read.series, read.end, unreachable)

        return is_required

    def next_recovery(self, time: float) -> float:
        return next((recovery for recovery in self.history.recoveries if recovery >= time), math.inf)

    def unrecovered_outages(self, read: Read) -> list[Outage]:
        """Returns the outages from which the cluster had not yet recovered during the query."""
        return [
            outage
            for outage in self.history.outages
            if outage.start <= read.end and read.start <= self.next_recovery(outage.end)
        ]
