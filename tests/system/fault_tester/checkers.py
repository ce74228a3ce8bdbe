"""The checkers for the replication guarantees G1 to G7, which docs/internals/testing.md lists."""

import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from .evidence import GUARANTEED_DELAY, Evidence
from .history import History, Outcome, Point, Read, Request, Write


class Violation(NamedTuple):
    # The guarantee and the symptom, such as "G1 lost write".
    name: str
    evidence: str


def check(history: History) -> list[Violation]:
    evidence = Evidence(history)
    checkers = (check_files, check_reads, check_convergence, check_shard_deletions, check_removed_nodes)
    return [violation for checker in checkers for violation in checker(evidence)]


class Anomaly(NamedTuple):
    kind: str
    evidence: str
    # The write that the value should have reflected.
    missed: Write | None = None


def find_anomaly(
    evidence: Evidence,
    point: Point,
    value: int | None,
    observed: tuple[float, float],
    is_required: Callable[[Write], bool],
) -> Anomaly | None:
    """Returns why `point` cannot have had `value` (None if absent) in the time range `observed`."""
    start, end = observed
    writes = evidence.writes[point.series].get(point, [])
    deletes = [delete for delete in evidence.deletes(point) if delete.start <= end]
    if value is None:
        for write in writes:
            if is_required(write) and all(evidence.precedes(delete, write) for delete in deletes):
                return Anomaly("missing", f"{point} is absent despite the {write}", write)
        return None
    source = next((write for write in writes if write.value == value and write.start <= end), None)
    if source is None:
        return Anomaly("unwritten", f"{point} is {value}, which no client wrote to it")
    for delete in deletes:
        is_done = delete.outcome is Outcome.ACKNOWLEDGED and delete.end < start
        if is_done and evidence.precedes(source, delete):
            return Anomaly("deleted", f"{point} has the {source} despite the {delete}")
    for write in writes:
        if evidence.precedes(source, write) and is_required(write):
            return Anomaly("old", f"{point} has the {source} despite the {write}", write)
    return None


def check_files(evidence: Evidence) -> Iterator[Violation]:
    """G1, G2 and G4: some node's files reflect each surviving write, and no owner has deleted points."""
    history = evidence.history
    for message in history.corrupt_files:
        yield Violation("G2 unreadable files", message)
    if len(history.files) < history.nodes:
        return
    points = {point for writes in evidence.writes.values() for point in writes}
    for point in sorted(points.union(*history.files.values())):
        yield from check_stored_point(evidence, point)


def check_stored_point(evidence: Evidence, point: Point) -> Iterator[Violation]:
    history = evidence.history

    def is_required(write: Write) -> bool:
        # Until the cluster has recovered, the only copy may be a hint, which the export omits.
        may_be_hint = write.level == "any" and not history.final_owners
        return not may_be_hint and evidence.is_held(write, point.series, math.inf)

    def anomaly_of(value: int | None) -> Anomaly | None:
        return find_anomaly(evidence, point, value, (math.inf, math.inf), is_required)

    stored = {node: values[point] for node, values in history.files.items() if point in values}
    anomalies = {node: anomaly_of(value) for node, value in stored.items()}
    for node, anomaly in anomalies.items():
        if anomaly and anomaly.kind == "unwritten":
            yield Violation("G2 unwritten value", f"files of node {node}: {anomaly.evidence}")
        if anomaly and anomaly.kind == "deleted" and node in history.final_owners.get(point.series, ()):
            yield Violation("G4 deleted point in files", f"files of node {node}: {anomaly.evidence}")
    absence = anomaly_of(None)
    if absence and all(anomalies.values()):
        older = next((anomaly for anomaly in anomalies.values() if anomaly and anomaly.kind == "old"), None)
        if older:
            yield Violation("G2 older value won", f"no node has the newer value: {older.evidence}")
        else:
            yield Violation("G1 lost write", f"files of all nodes: {absence.evidence}")


def check_reads(evidence: Evidence) -> Iterator[Violation]:
    """G3 and G4: a response is complete and has no deleted points, unless it has a justified warning."""
    for read in evidence.history.reads:
        if not read.warning:
            yield from check_required_warning(evidence, read)
        elif name := find_needless_warning(evidence, read):
            yield Violation(name, f"{read}: {read.warning}")
        else:
            continue
        is_required = evidence.visible_to(read)
        observed = (read.start, read.end)
        first_of_each_name: dict[str, str] = {}
        for point in sorted(evidence.writes[read.series].keys() | read.values.keys()):
            if anomaly := find_anomaly(evidence, point, read.values.get(point), observed, is_required):
                first_of_each_name.setdefault(read_violation_name(read, anomaly), anomaly.evidence)
        for name, text in first_of_each_name.items():
            yield Violation(name, f"{read}: {text}")


def find_needless_warning(evidence: Evidence, read: Read) -> str | None:
    """Returns the name of the violation if no fault explains the response's warning."""
    outages = evidence.unrecovered_outages(read)
    if not outages:
        return "G3 unjustified warning"
    # The absence of one node explains warnings only until the others have noticed it.
    outage = outages[0]
    is_one_other_node = len(outages) == 1 and len(outage.nodes) == 1 and read.node not in outage.nodes
    is_removed = any(outage.start <= removal.start <= read.end for removal in evidence.history.removals)
    if is_one_other_node and not is_removed and outage.was_established(read, GUARANTEED_DELAY):
        return "G3 warning with one node down"
    return None


def read_violation_name(read: Read, anomaly: Anomaly) -> str:
    if anomaly.missed is None:
        return "G4 deleted point read" if anomaly.kind == "deleted" else "G2 unwritten value"
    is_recent = read.start - anomaly.missed.end <= GUARANTEED_DELAY
    return "G3 recent write not read" if is_recent else "G3 incomplete read"


def check_required_warning(evidence: Evidence, read: Read) -> Iterator[Violation]:
    history = evidence.history
    if any(removal.start <= read.end for removal in history.removals):
        return
    reachable = {
        owner
        for owner in history.first_owners[read.series]
        if owner == read.node
        or not any(
            outage.was_established(read, GUARANTEED_DELAY)
            and outage.separates(read.node, owner)
            and (outage.kind == "partitioned" or owner in outage.nodes)
            for outage in history.outages
        )
    }
    if len(reachable) < history.replicas - history.quorum + 1:
        yield Violation("G3 missing warning", f"{read} could reach only the owners {sorted(reachable)}")


def check_convergence(evidence: Evidence) -> Iterator[Violation]:
    """G5: the cluster recovers, and then all owners of a shard have the same points."""
    history = evidence.history
    for message in history.recovery_failures:
        yield Violation("G5 no recovery", message)
    for point in sorted(set().union(*history.files.values())):
        owners = sorted(history.final_owners.get(point.series, frozenset()) & history.files.keys())
        values = {node: history.files[node].get(point) for node in owners}
        if len(set(values.values())) > 1:
            writes = evidence.writes[point.series].get(point, [])
            sources = "; ".join(str(write) for write in writes if write.value in values.values())
            yield Violation("G5 replicas differ", f"{point} by node: {values}; {sources}")


def check_shard_deletions(evidence: Evidence) -> Iterator[Violation]:
    """G6: a node deletes an intact replica only if enough others exist."""
    history = evidence.history
    for deletion in history.shard_deletions:
        # The server cannot know at once that the tester destroyed a replica.
        damaged = {
            loss.node
            for loss in history.losses
            if not loss.only_hints and loss.at <= deletion.at <= evidence.next_recovery(loss.at)
        }
        if deletion.node not in damaged and len(deletion.holders | damaged) < history.replicas:
            yield Violation(
                "G6 replica deleted early",
                f"node {deletion.node} deleted shard {deletion.shard} at {deletion.at:.3f}, "
                f"which left it on the nodes {sorted(deletion.holders)}",
            )


def check_removed_nodes(evidence: Evidence) -> Iterator[Violation]:
    """G7: a removed node that can reach its peers refuses writes and fails /ready."""
    history = evidence.history
    accepted: list[Request] = [write for write in history.writes if write.outcome is Outcome.ACKNOWLEDGED]
    for removal in history.removals:
        if removal.running is None:
            continue
        resumed, stopped = removal.running
        for request in accepted + history.ready_responses:
            is_late = resumed + GUARANTEED_DELAY < request.start and request.end < stopped
            if request.node != removal.node or not is_late:
                continue
            if not evidence.unreachable(removal.node, math.nextafter(resumed, math.inf), request.end):
                what = str(request) if isinstance(request, Write) else f"200 from /ready {request}"
                yield Violation(
                    "G7 removed node serves", f"{what}; it has run as removed since {resumed:.3f}"
                )
