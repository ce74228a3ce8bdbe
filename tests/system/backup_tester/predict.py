"""What backup, prune and restore must do, according to their documentation.

Where the documentation leaves a choice, a prediction says so and the test accepts either outcome.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from .model import (
    PERIOD,
    START,
    Entry,
    Gap,
    Group,
    Point,
    Points,
    Policy,
    Scope,
    Snapshot,
    State,
    Value,
)

Metadata = dict[Entry, Policy | str]


class Options(NamedTuple):
    """The command line of a restore."""

    scope: Scope = Scope()
    snapshot: str | None = None
    cluster: str | None = None
    replaces: bool = False
    skips_expired: bool = False
    fills_gaps: bool = False
    subscriptions: Literal["create", "skip"] | None = None


class Selection(NamedTuple):
    """What a restore reads."""

    # The IDs of the snapshots, newest first.
    ids: list[str]
    # Their combined contents.
    snapshot: Snapshot


# An ambiguous restore must be refused. `None` means that the choice is open to interpretation.
Choice = Selection | Literal["ambiguous"] | None


@dataclass
class Restored:
    """The plan and the outcome of a restore. One that is refused must change nothing."""

    # The metadata that the restore must create, and that which it may create.
    required: Metadata
    optional: Metadata
    # The target's objects that differ from the snapshot's.
    kept: set[Entry]
    # The selected subscriptions that the target lacks and does not get.
    withheld: set[Entry]
    # The selected points that are restored, and those that retention would delete.
    points: Points
    expired: Points
    # An expired shard group without a selected point may or may not count as selected.
    has_expired_group: bool
    # The gaps in the selected shard groups that have not expired.
    gaps: list[Gap]


def backup(source: State, groups: list[Group], scope: Scope) -> State:
    selected = [group for group in groups if scope.overlaps(group)]
    points = {p: value for p, value in source.points.items() if any(g.contains(p) for g in selected)}
    return State(points, dict(source.metadata))


def keep_last(snapshots: list[Snapshot], count: int) -> list[Snapshot]:
    """Returns the snapshots that `prune -keep-last` keeps without a loss. Both lists are oldest first.

    A sequence is short, so every drop is recent.
    """

    def counted_as(snapshot: Snapshot) -> tuple[str, str | None, str | None, bool]:
        scope = snapshot.scope
        return snapshot.cluster, scope.database, scope.policy, scope.has_time_range()

    counted: list[Snapshot] = []
    kept: list[Snapshot] = []
    for snapshot in reversed(snapshots):
        # An incomplete snapshot never displaces a complete one.
        rivals = [newer for newer in counted if newer.is_complete() or not snapshot.is_complete()]
        if sum(counted_as(newer) == counted_as(snapshot) for newer in rivals) < count:
            counted.append(snapshot)
        elif successors := [newer for newer in kept if newer.supersedes(snapshot)]:
            dropped = snapshot.selected("policy").difference(*(it.selected("policy") for it in successors))
            if not dropped:
                continue
            # The first snapshot that proves the drop stays too.
            later = (it for it in snapshots[snapshots.index(snapshot) + 1 :] if it.supersedes(snapshot))
            kept.append(next(it for it in later if dropped.isdisjoint(it.selected("policy"))))
        kept.append(snapshot)
    return [it for it in snapshots if it in kept]


def last_copies(snapshots: list[tuple[Snapshot, set[Point]]], lost: set[Point]) -> Points:
    """Returns the value that each lost point has in the newest snapshot that would have it, if any.

    The snapshots are oldest first, each with its points that cannot be read.
    """
    copies: Points = {}
    for snapshot, unreadable in snapshots:
        for point in lost - unreadable:
            if point in snapshot.state.points:
                copies[point] = snapshot.state.points[point]
            elif snapshot.scope.contains(point):
                copies.pop(point, None)
    return copies


def selected_points(snapshot: Snapshot, request: Scope) -> Points:
    return {point: value for point, value in snapshot.state.points.items() if request.contains(point)}


def lacks(snapshot: Snapshot, request: Scope) -> bool:
    """Returns whether the requested database, policy or measurement is absent from a snapshot."""
    if request.database is None:
        return False
    if request.measurement is not None:
        return not selected_points(snapshot, request._replace(start=None, end=None))
    if request.policy is not None:
        is_in_scope = snapshot.scope.has_policy(request.database, request.policy)
        return not is_in_scope or snapshot.state.policy(request.database, request.policy) is None
    is_in_scope = snapshot.scope.database in (None, request.database)
    return not is_in_scope or Entry("database", request.database) not in snapshot.state.metadata


def select(snapshots: list[Snapshot], damaged: set[str], options: Options, target: str | None) -> Choice:
    """Returns what a restore into the cluster `target` reads. `damaged` has the snapshots with gaps."""
    if options.snapshot:
        return next(Selection([it.id], it) for it in snapshots if it.id == options.snapshot)
    request, clusters = options.scope, {it.cluster for it in snapshots}
    with_points = {it.cluster for it in snapshots if selected_points(it, request)}
    if options.cluster or target in clusters:
        snapshots = [it for it in snapshots if it.cluster == (options.cluster or target)]
    elif len(clusters) > 1:
        return "ambiguous" if len(with_points) > 1 else None
    # A shard that cannot be read may have any point.
    if not options.cluster and all(lacks(it, request) and it.id not in damaged for it in snapshots):
        return "ambiguous" if with_points else None
    selection = newest(snapshots, request)
    if selection is None:
        return None
    ids = [it.id for it in snapshots]
    considered = ids[ids.index(selection.ids[-1]) :]
    return None if len(considered) > 1 and damaged.intersection(considered) else selection


def newest(snapshots: list[Snapshot], request: Scope) -> Selection | None:
    """Returns what a restore reads from the snapshots of one cluster, if that is clear."""
    candidates = [snapshot for snapshot in snapshots if not lacks(snapshot, request)]
    if not candidates or not has_requested_data(candidates[-1], request):
        return None
    latest = candidates.pop()
    if latest.scope.covers(request):
        return Selection([latest.id], latest)
    # The time ranges outside its scope come from the previous snapshot.
    if not candidates or not has_requested_data(older := candidates[-1], request):
        return None
    # A snapshot in between shows that the requested data was dropped.
    between = snapshots[snapshots.index(older) + 1 : snapshots.index(latest)]
    if any(it.scope.covers(request) for it in between):
        return None
    has_same_layout = older.state.metadata == latest.state.metadata and set(older.groups) <= set(
        latest.groups
    )
    if older.scope.has_time_range() or not has_same_layout:
        return None
    covered = latest.stored_groups()
    rest = {p: value for p, value in older.state.points.items() if not any(g.contains(p) for g in covered)}
    state = State(rest | latest.state.points, latest.state.metadata)
    combined = replace(latest, scope=latest.scope._replace(start=None, end=None), state=state)
    return Selection([latest.id, older.id], combined)


def has_requested_data(snapshot: Snapshot, request: Scope) -> bool:
    """Returns whether a snapshot covers all requested policies, and has a requested point."""
    scope = snapshot.scope
    covers = scope.database in (None, request.database) and scope.policy in (None, request.policy)
    return covers and bool(selected_points(snapshot, request))


def restore(target: State, snapshot: Snapshot, gaps: list[Gap], options: Options, is_own: bool) -> Restored:
    """`is_own` says whether the snapshot is from the target's cluster."""
    request = options.scope
    required, optional = selected_metadata(target, snapshot, request)
    kept = {
        entry
        for entry, value in required.items()
        if target.metadata.get(entry, value) != value and entry.kind not in ("default", "user")
    }
    required, optional = (
        {entry: value for entry, value in it.items() if entry not in target.metadata}
        for it in (required, optional)
    )
    subscribes = options.subscriptions == "create" or (options.subscriptions is None and is_own)
    withheld = {entry for entry in required if entry.kind == "subscription" and not subscribes}
    policies = (target.metadata | required).items()
    retained_from = {(e.database, e.name): p.retained_from() for e, p in policies if isinstance(p, Policy)}
    selected = selected_points(snapshot, request)
    expired = {p: value for p, value in selected.items() if p.time < retained_from[p.database, p.policy]}
    groups = [group for group in snapshot.stored_groups() if request.overlaps(group)]
    retained = [group for group in groups if group.end > retained_from[group.database, group.policy]]
    return Restored(
        {entry: value for entry, value in required.items() if entry not in withheld},
        optional,
        kept,
        withheld,
        {point: value for point, value in selected.items() if point not in expired},
        expired,
        has_expired_group=retained != groups,
        gaps=[gap for gap in gaps if gap.group in retained],
    )


def possible_values(
    target: Points,
    unreadable: set[Point],
    restored: Restored,
    options: Options,
    written: Mapping[Point, set[Value]],
) -> dict[Point, set[Value | None]]:
    """Returns the values that each point may have after a restore, with `None` for an absent one.

    There is one, except for points that are in a gap of the snapshot or `unreadable` on the target.
    """
    gaps = restored.gaps
    doubtful = {point for gap in gaps for point in gap.doubtful if point in restored.points}
    partial = doubtful.union(*(gap.intact for gap in gaps))
    fill = {
        p: v for gap in gaps for p, v in gap.fill.items() if options.fills_gaps and options.scope.contains(p)
    }
    recovered = {point for gap in gaps if gap.cause == "removed" for point in gap.fill}
    # A shard of the target can receive points from any shard of the same period.
    periods = {(*gap.group[:2], (gap.group.start - START) // PERIOD) for gap in gaps}

    def values(point: Point) -> set[Value | None]:
        old = {None, *written[point]} if point in unreadable else {target.get(point)}
        new = {restored.points.get(point)}
        if point in doubtful:
            new = {*written[point]} if point in fill else {None, *written[point]}
        elif point in fill and point not in restored.points:
            # It may have been deleted since, unless it was lost with a node.
            new = {fill[point]} if point in recovered else {None, fill[point]}
        modes = {options.replaces}
        if point in partial or point in fill:
            modes = {False}
        elif (*point[:2], (point.time - START) // PERIOD) in periods:
            modes.add(False)
        return {
            a if b is None or (a is not None and not replaces) else b
            for a in old
            for b in new
            for replaces in modes
        }

    return {point: values(point) for point in target | restored.points | fill}


def selected_metadata(target: State, snapshot: Snapshot, request: Scope) -> tuple[Metadata, Metadata]:
    """Returns the metadata that a restore must include, and the metadata that it may include."""
    scopes = (snapshot.scope, request)
    has_whole_databases = snapshot.scope == Scope() and request == Scope(request.database)
    is_whole = snapshot.scope == request == Scope()
    required: Metadata = {}
    optional: Metadata = {}
    for entry, value in snapshot.state.metadata.items():
        if entry.kind != "user" and any(s.database not in (None, entry.database) for s in scopes):
            continue
        match entry.kind:
            case "database":
                is_required = True
            case "policy" | "default" | "subscription":
                name = entry.name.partition(".")[0] or str(value)
                if not all(scope.has_policy(entry.database, name) for scope in scopes):
                    continue
                if entry.kind == "subscription" and request.selects_points():
                    continue
                is_required = True
            case "query":
                is_required = has_whole_databases
            case "user":
                is_required = is_whole
            case "grant":
                has_user = Entry("user", "", entry.name) in target.metadata
                is_required = has_whole_databases and (is_whole or has_user)
        (required if is_required else optional)[entry] = value
    return required, optional
