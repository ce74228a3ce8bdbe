"""Formats the result of a run."""

from collections import defaultdict
from pathlib import Path

from .checkers import Violation
from .history import History, Outcome
from .plan import Plan

EXAMPLES_PER_NAME = 3


def summary(plan: Plan, history: History) -> str:
    faults = " then ".join("+".join(fault.kind for fault in faults) for faults in plan.rounds)
    writes = sum(write.outcome is Outcome.ACKNOWLEDGED for write in history.writes)
    deletes = sum(delete.outcome is Outcome.ACKNOWLEDGED for delete in history.deletes)
    warnings = sum(bool(read.warning) for read in history.reads)
    return (
        f"{plan.nodes} nodes, {plan.replicas} replicas, {faults or 'no faults'}; "
        f"{writes}/{len(history.writes)} writes, {deletes}/{len(history.deletes)} deletes, "
        f"{len(history.reads)} queries ({warnings} warned), {history.now():.0f} s"
    )


def details(history: History, violations: list[Violation]) -> list[str]:
    lines = [f"  {event}" for event in history.timeline]
    by_name = defaultdict(list)
    for violation in violations:
        by_name[violation.name].append(violation.evidence)
    for name, evidence in sorted(by_name.items()):
        lines.append(f"  {name} ({len(evidence)}):")
        lines += [f"    {text}" for text in evidence[:EXAMPLES_PER_NAME]]
    return lines


def save(directory: Path, history: History, violations: list[Violation]) -> None:
    """Writes all requests and all violations next to the nodes' directories."""
    requests = sorted([*history.writes, *history.deletes, *history.reads], key=lambda request: request.start)
    (directory / "requests.txt").write_text("".join(f"{request!r}\n" for request in requests))
    (directory / "timeline.txt").write_text("".join(f"{event}\n" for event in history.timeline))
    (directory / "violations.txt").write_text("".join(f"{name}: {text}\n" for name, text in violations))
