"""Parses the plan that a restore prints, and compares it with the prediction."""

import re
from collections.abc import Iterable

from .model import Entry, Kind, Point, Scope, Violation
from .observe import parse_time
from .predict import Options, Restored, Selection
from .tools import Exit

# The labels of the lines that a dry run and the run itself must have in common.
LABELS = ("source", "target", "create", "add", "replace", "keep", "left out", "conflict")
OBJECTS: dict[Kind, str] = {
    "database": r"database (?P<database>\w+)",
    "policy": r"retention policy (?P<database>\w+)\.(?P<name>\w+)",
    "default": r"the default retention policy of (?P<database>\w+)",
    "user": r"user (?P<name>\w+)",
    "grant": r"the privilege of user (?P<name>\w+) on (?P<database>\w+)",
    "query": r"continuous query (?P<name>\w+) of (?P<database>\w+)",
    "subscription": r"subscription (?P<name>\w+) of (?P<database>\w+)\.(?P<policy>\w+)",
}
RANGE = r"\d+ shard groups? of (\w+)\.(\w+) from (\S+Z) to (\S+Z)"


def without_clock(lines: list[str]) -> list[str]:
    """Removes the current time, which differs between two runs."""
    return [re.sub(r" (as of|the time is not) \S+", "", line) for line in lines]


class Plan:
    def __init__(self, result: Exit) -> None:
        self.lines = {label: result.lines(label) for label in LABELS}
        self.missing = result.lines("MISSING")
        self.is_refused = bool(self.lines["conflict"])
        self._result = result

    def objects(self, label: str) -> set[Entry]:
        return {entry for line in self._result.lines(label) if (entry := parse_object(line))}

    def check_same(self, preview: "Plan") -> None:
        """Compares it with the plan of a dry run."""
        for label in LABELS:
            expected, found = (without_clock(it.lines[label]) for it in (preview, self))
            self._require(expected == found, f"the dry run's `{label}:` lines were {expected}")
        is_subset = set(without_clock(preview.missing)) <= set(without_clock(self.missing))
        self._require(is_subset, f"the dry run lacked {preview.missing}")

    def check_ends(self, selection: Selection, target: str) -> None:
        """Checks the source, and that the target's description matches the pattern `target`."""
        sources = [tuple(re.findall(r"(?:cluster|snapshot) (\w+)", line)) for line in self.lines["source"]]
        expected = [(selection.snapshot.cluster, id) for id in selection.ids]
        self._require(sources == expected, f"expected the sources {expected}")
        self._require(
            bool(re.fullmatch(target, "\n".join(self.lines["target"]))), f"expected the target {target}"
        )

    def check_contents(self, expected: Restored, options: Options, *, has_read_files: bool) -> None:
        """Checks the other lines and the exit status. A dry run has not read the files."""
        self._result.expect(1 if self.is_refused or self.missing else 0)
        if self.is_refused:
            self._result.expect_refusal("-skip-expired")
            is_due = expected.has_expired_group or expected.expired
            self._require(bool(is_due) and not options.skips_expired, "expected no conflict")
            return
        self._require(options.skips_expired or not expected.expired, "expected a conflict with retention")
        self._check_objects(expected, options)
        self._check_points(expected, options)
        self._check_missing(expected, options, has_read_files)

    def _check_objects(self, expected: Restored, options: Options) -> None:
        created = self.objects("create")
        self._require(len(created) == len(self.lines["create"]), "unknown or repeated `create:` line")
        self._require_none(expected.required.keys() - created, "not created")
        self._require_none(created - expected.required.keys() - expected.optional.keys(), "created")
        self._require_none(expected.kept - self.objects("keep"), "kept without a `keep:` line")
        for label, choice in (("left out", "skip"), ("MISSING", None)):
            listed = {entry for entry in self.objects(label) if entry.kind == "subscription"}
            withheld = expected.withheld if options.subscriptions == choice else set()
            self._require_none(listed ^ withheld, f"wrong in the `{label}:` lines")

    def _check_points(self, expected: Restored, options: Options) -> None:
        label, other = ("replace", "add") if options.replaces else ("add", "replace")
        written, left_out = self._ranges(label), self._ranges("left out")
        self._require(len(written) == len(self.lines[label]), f"unknown `{label}:` line")
        self._require(not self.lines[other], f"expected no `{other}:` line")
        self._require_none(outside(expected.points, written), f"in no `{label}:` line")
        self._require_none(outside(expected.expired, left_out), "in no `left out:` line")
        self._require_none(expected.points.keys() - outside(expected.points, left_out), "left out")
        self._require_none(expected.expired.keys() - outside(expected.expired, written), "expired")
        for it in written:
            self._require(options.scope.has_policy(str(it.database), str(it.policy)), f"{it} is not selected")

    def _check_missing(self, expected: Restored, options: Options, has_read_files: bool) -> None:
        gaps = [gap for gap in expected.gaps if gap.cause != "corrupt" or has_read_files]
        for line in self.missing:
            if line.startswith("subscription "):
                self._require("-subscriptions" in line, "a missing subscription does not name its flag")
            elif line.startswith("all points of "):
                self._require(not expected.points, "not all points have expired")
            else:
                policies = tuple(f"{gap.group.database}.{gap.group.policy}" for gap in gaps)
                self._require(line.startswith(policies), f"nothing explains `MISSING: {line}`")
        for gap in gaps:
            is_filled = gap.cause == "removed" and any(map(options.scope.contains, gap.fill))
            if is_filled or gap.doubtful & expected.points.keys():
                lines = [line for line in self.missing if re.search(rf"\bshard {gap.shard}\b", line)]
                self._require(bool(lines), f"shard {gap.shard} is not reported as missing")
                if options.fills_gaps and gap.filler and has_read_files:
                    is_named = any(gap.filler in line for line in lines)
                    self._require(is_named, f"expected snapshot {gap.filler} to fill shard {gap.shard}")

    def _ranges(self, label: str) -> list[Scope]:
        matches = (re.match(RANGE, line) for line in self.lines[label])
        return [Scope(it[1], it[2], None, parse_time(it[3]), parse_time(it[4])) for it in matches if it]

    def _require_none(self, items: Iterable[Entry | Point], problem: str) -> None:
        wrong = sorted(items)
        self._require(not wrong, f"{len(wrong)} are {problem}, such as {wrong[:3]}")

    def _require(self, condition: bool, problem: str) -> None:
        if not condition:
            raise Violation(f"wrong plan: {problem}:\n{self._result.stdout}{self._result.stderr}")


def parse_object(line: str) -> Entry | None:
    for kind, pattern in OBJECTS.items():
        if match := re.match(pattern, line):
            parts = match.groupdict()
            name = ".".join(parts[key] for key in ("policy", "name") if key in parts)
            return Entry(kind, parts.get("database", ""), name)
    return None


def outside(points: Iterable[Point], ranges: list[Scope]) -> set[Point]:
    return {point for point in points if not any(it.contains(point) for it in ranges)}
