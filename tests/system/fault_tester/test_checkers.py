"""Hand-made histories: each has either one violation, or a fault that excuses what looks like one."""

import unittest
from typing import Any, Literal

from .checkers import check
from .history import (
    Delete,
    DiskLoss,
    History,
    Level,
    Outage,
    Outcome,
    Point,
    Read,
    Removal,
    Request,
    Series,
    ShardDeletion,
    Write,
)

SERIES = Series("m", "a", 0)
POINT = Point(SERIES, 0)
OWNERS = frozenset({1, 2, 3})
OK, UNKNOWN = Outcome.ACKNOWLEDGED, Outcome.UNKNOWN


def write(at: float, value: int, level: Level = "quorum", outcome: Outcome = OK, node: int = 1) -> Write:
    return Write(node, at, at + 0.1, outcome, level, value, (POINT,))


def delete(at: float, outcome: Outcome = OK, offsets: range = range(1)) -> Delete:
    return Delete(1, at, at + 0.1, outcome, "m", SERIES, offsets)


def read(at: float, value: int | None, node: int = 2, warning: str = "") -> Read:
    return Read(node, at, at + 0.1, SERIES, {} if value is None else {POINT: value}, warning)


def outage(kind: Literal["down", "paused", "partitioned"], node: int, start: float, end: float) -> Outage:
    return Outage(kind, frozenset({node}), start, end, (start, end))


def stored(*values: int | None) -> dict[str, Any]:
    """Returns the final state in which the owners have these values, and nodes 4 and 5 have nothing."""
    files = {node: {} if value is None else {POINT: value} for node, value in enumerate(values, 1)}
    return {"files": {4: {}, 5: {}} | files, "final_owners": {SERIES: OWNERS}}


NOTHING = stored(None, None, None)


class Checkers(unittest.TestCase):
    def check(self, expected: str | None, *events: object, **fields: Any) -> None:
        """Checks a history of five nodes, of which the first three own the series."""
        history = History(nodes=5, replicas=3, first_owners={SERIES: OWNERS}, **fields)
        lists: dict[type, list[Any]] = {
            Write: history.writes,
            Delete: history.deletes,
            Read: history.reads,
            Outage: history.outages,
            DiskLoss: history.losses,
            Removal: history.removals,
            ShardDeletion: history.shard_deletions,
        }
        for event in events:
            lists[type(event)].append(event)
        self.assertEqual({violation.name for violation in check(history)}, {expected} if expected else set())

    def test_g1_requires_acknowledged_writes(self) -> None:
        self.check(None, write(1, 7), **stored(7, 7, 7))
        self.check("G1 lost write", write(1, 7), **NOTHING)
        self.check(None, write(1, 7, outcome=UNKNOWN), **NOTHING)
        self.check(None, write(1, 7, outcome=UNKNOWN), **stored(7, 7, 7))

    def test_g1_excuses_a_write_only_if_all_its_copies_may_be_lost(self) -> None:
        lost = "G1 lost write"
        self.check(lost, write(1, 7), DiskLoss(1, 2), **NOTHING)
        self.check(None, write(1, 7), DiskLoss(1, 2), DiskLoss(2, 3), **NOTHING)
        self.check(lost, write(1, 7, "all"), DiskLoss(1, 2), DiskLoss(2, 3), **NOTHING)
        self.check(None, write(1, 7, "one"), DiskLoss(1, 2), **NOTHING)
        self.check(lost, write(3, 7, "one"), DiskLoss(1, 2), **NOTHING)
        self.check(lost, write(1, 7, "one"), DiskLoss(4, 2), **NOTHING)
        self.check(None, write(1, 7, "one"), Removal(3, 0), DiskLoss(4, 2), **NOTHING)

    def test_g1_counts_hints_only_at_any(self) -> None:
        self.check(None, write(1, 7, "any"), DiskLoss(4, 2, only_hints=True), **NOTHING)
        self.check("G1 lost write", write(1, 7, "one"), DiskLoss(1, 2, only_hints=True), **NOTHING)

    def test_g1_rollback_excuses_only_writes_after_the_snapshot(self) -> None:
        self.check("G1 lost write", write(1, 7, "one"), DiskLoss(1, 5, since=2), **NOTHING)
        self.check(None, write(3, 7, "one"), DiskLoss(1, 5, since=2), **NOTHING)

    def test_g1_recovery_proves_a_copy_on_every_owner(self) -> None:
        self.check("G1 lost write", write(1, 7, "one"), DiskLoss(1, 11), recoveries=[10], **NOTHING)
        self.check(None, write(9, 7, "one"), DiskLoss(1, 11), recoveries=[10], **NOTHING)
        self.check(None, write(1, 7, "one"), DiskLoss(1, 2), recoveries=[10], **NOTHING)

    def test_only_a_delete_that_may_be_later_excuses_absence(self) -> None:
        self.check(None, write(1, 7), delete(2), **NOTHING)
        self.check(None, delete(0, UNKNOWN), write(1, 7), **NOTHING)
        self.check("G1 lost write", delete(0), write(1, 7), **NOTHING)
        self.check("G1 lost write", write(1, 7), delete(2, offsets=range(1, 9)), **NOTHING)

    def test_g2_later_write_wins(self) -> None:
        self.check("G2 older value won", write(1, 7), write(2, 8), **stored(7, 7, 7))
        self.check(None, write(1, 7), write(1.105, 8, node=2), **stored(7, 7, 7))
        self.check(None, write(1, 7, outcome=UNKNOWN), write(2, 8), **stored(7, 7, 7))

    def test_g2_allows_the_clock_lead_of_a_node_that_starts_alone(self) -> None:
        events = (write(3, 7), write(9, 8, node=2), outage("down", 1, 0, 2))
        fields = {"restarts": [Request(1, 1, 2)], **stored(7, 7, 7)}
        self.check(None, *events, outage("partitioned", 1, 0, 5), **fields)
        self.check("G2 older value won", *events, **fields)

    def test_g2_forbids_unwritten_values_and_corrupt_files(self) -> None:
        self.check("G2 unwritten value", **stored(7, 7, 7))
        self.check("G2 unwritten value", write(1, 7, outcome=Outcome.NOT_SENT), read(2, 7))
        self.check("G2 unwritten value", read(1, 7), write(2, 7))
        self.check("G2 unreadable files", corrupt_files=["node 1"])

    def test_g3_requires_writes_after_the_delay(self) -> None:
        self.check(None, write(1, 7), read(5, None))
        self.check("G3 incomplete read", write(1, 7), read(7, None))
        self.check("G3 incomplete read", write(1, 7), write(2, 8), read(9, 7))
        self.check(None, write(1, 7, "any"), read(7, None))

    def test_g3_has_no_delay_at_all_or_for_the_same_process(self) -> None:
        self.check("G3 recent write not read", write(1, 7, "all"), read(2, None))
        self.check("G3 recent write not read", write(1, 7), read(2, None, node=1))
        self.check(None, write(1, 7), outage("down", 1, 2, 3), read(4, None, node=1))

    def test_g3_requires_only_what_a_reachable_owner_must_hold(self) -> None:
        self.check(None, write(1, 7, "one"), outage("down", 1, 2, 20), read(9, None))
        self.check("G3 incomplete read", write(1, 7), outage("down", 1, 2, 20), read(9, None))

    def test_g3_warning_excuses_a_response_only_while_a_fault_explains_it(self) -> None:
        unjustified = "G3 unjustified warning"
        self.check(None, write(1, 7), outage("down", 1, 8, 20), read(9, None, warning="w"))
        self.check(None, outage("partitioned", 2, 0, 20), read(9, None, warning="w"))
        self.check(None, outage("down", 1, 0, 2), read(9, None, warning="w"), recoveries=[10])
        self.check(unjustified, read(9, None, warning="w"))
        self.check("G3 warning with one node down", outage("down", 1, 0, 20), read(9, None, warning="w"))
        self.check(unjustified, outage("down", 1, 0, 2), read(11, None, warning="w"), recoveries=[10])

    def test_g3_requires_a_warning_if_too_few_owners_are_reachable(self) -> None:
        self.check("G3 missing warning", outage("partitioned", 2, 0, 20), read(9, None))
        self.check(None, outage("partitioned", 2, 0, 20), read(4, None))
        self.check(None, outage("partitioned", 1, 0, 20), read(9, None))

    def test_g4_forbids_deleted_points(self) -> None:
        self.check("G4 deleted point read", write(1, 7), delete(2), read(3, 7))
        self.check("G4 deleted point read", write(1, 7), Delete(1, 2, 2.1, OK, "m"), read(3, 7))
        self.check("G4 deleted point in files", write(1, 7), delete(2), **stored(7, 7, 7))
        self.check(None, write(1, 7), delete(2), read(2.05, 7))
        self.check(None, write(1, 7), delete(2, UNKNOWN), read(3, 7))

    def test_g5_requires_recovery_and_equal_replicas(self) -> None:
        self.check("G5 replicas differ", write(1, 7), **stored(7, 7, None))
        self.check("G5 replicas differ", write(1, 7, outcome=UNKNOWN), **stored(7, None, None))
        self.check("G5 no recovery", recovery_failures=["node 1 is catching up"])

    def test_g6_requires_a_replacement_before_a_deletion(self) -> None:
        self.check("G6 replica deleted early", ShardDeletion(1, 5, 1, frozenset({2, 3})))
        self.check(None, ShardDeletion(1, 5, 1, frozenset({2, 3, 4})))
        self.check(None, DiskLoss(4, 4), ShardDeletion(1, 5, 1, frozenset({2, 3})))

    def test_g7_removed_node_stops_serving_once_it_can_know(self) -> None:
        removal = Removal(1, 10, running=(10, 20))
        self.check("G7 removed node serves", removal, write(16, 7))
        self.check("G7 removed node serves", removal, ready_responses=[Request(1, 16, 16.1)])
        self.check(None, removal, write(14, 7))
        self.check(None, removal, write(21, 7))
        self.check(None, removal, outage("partitioned", 1, 0, 15), write(16, 7))
