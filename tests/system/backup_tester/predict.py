"""What backup, prune and restore must do, according to their documentation.

Where the documentation leaves a choice, a prediction says so and the test accepts either outcome.
"""

from dataclasses import dataclass, replace

from .model import Entry, Group, Point, Policy, Scope, Snapshot, State, Value


@dataclass
class Restored:
    """The outcome of a restore."""

    # The target after a restore that succeeded. One that fails must change nothing.
    state: State
    # Metadata that the restore may add, but need not.
    optional: dict[Entry, Policy | str]
    must_fail: bool
    may_fail: bool

    def resolve(self, found: State) -> State:
        """Returns the predicted state, with the optional metadata that `found` has."""
        added = {entry: value for entry, value in self.optional.items() if entry in found.metadata}
        return State(self.state.points, self.state.metadata | added)


def backup(source: State, groups: list[Group], scope: Scope) -> State:
    selected = [group for group in groups if scope.overlaps(group)]
    points = {p: value for p, value in source.points.items() if any(g.contains(p) for g in selected)}
    return State(points, dict(source.metadata))


def keep_last(snapshots: list[Snapshot], count: int) -> list[Snapshot]:
    """Returns the snapshots that `prune -keep-last` keeps. Both lists are oldest first."""

    def counted_as(scope: Scope) -> tuple[str | None, str | None, bool]:
        return scope.database, scope.policy, scope.has_time_range()

    kept: list[Snapshot] = []
    for snapshot in reversed(snapshots):
        rank = sum(counted_as(newer.scope) == counted_as(snapshot.scope) for newer in kept)
        if rank < count or not any(newer.supersedes(snapshot) for newer in kept):
            kept.insert(0, snapshot)
    return kept


def selected_points(snapshot: Snapshot, request: Scope) -> dict[Point, Value]:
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


def newest(snapshots: list[Snapshot], request: Scope) -> Snapshot | None:
    """Returns what a restore without `-snapshot` reads, or `None` if that is open to interpretation."""
    candidates = [snapshot for snapshot in snapshots if not lacks(snapshot, request)]
    if not candidates or not has_requested_data(candidates[-1], request):
        return None
    latest = candidates.pop()
    if not latest.scope.has_time_range():
        return latest
    # The time ranges outside its scope come from the previous snapshot.
    if not candidates or not has_requested_data(older := candidates[-1], request):
        return None
    has_same_layout = older.state.metadata == latest.state.metadata and set(older.groups) <= set(
        latest.groups
    )
    if older.scope.has_time_range() or not has_same_layout:
        return None
    covered = [group for group in latest.groups if latest.scope.overlaps(group)]
    rest = {p: value for p, value in older.state.points.items() if not any(g.contains(p) for g in covered)}
    state = State(rest | latest.state.points, latest.state.metadata)
    return replace(latest, scope=latest.scope._replace(start=None, end=None), state=state)


def has_requested_data(snapshot: Snapshot, request: Scope) -> bool:
    """Returns whether a snapshot covers all requested policies, and has a requested point."""
    scope = snapshot.scope
    covers = scope.database in (None, request.database) and scope.policy in (None, request.policy)
    return covers and bool(selected_points(snapshot, request))


def restore(
    target: State, snapshot: Snapshot, request: Scope, *, replaces: bool = False, skips_expired: bool = False
) -> Restored:
    required, optional = restored_metadata(target, snapshot, request)
    state = State(metadata=target.metadata | required)
    policies = {(e.database, e.name): p for e, p in state.metadata.items() if isinstance(p, Policy)}
    retained_from = {name: policy.retained_from() for name, policy in policies.items()}
    selected = selected_points(snapshot, request)
    points = {p: value for p, value in selected.items() if p.time >= retained_from[p.database, p.policy]}
    state.points = target.points | points if replaces else points | target.points
    # An expired shard group without a selected point may or may not count as selected.
    has_expired_group = any(
        group.end <= retained_from[group.database, group.policy]
        for group in snapshot.groups
        if snapshot.scope.overlaps(group) and request.overlaps(group)
    )
    return Restored(
        state,
        optional,
        must_fail=len(points) < len(selected) and not skips_expired,
        may_fail=(has_expired_group and not (skips_expired and points))
        or (not points and request != Scope()),
    )


def restored_metadata(
    target: State, snapshot: Snapshot, request: Scope
) -> tuple[dict[Entry, Policy | str], dict[Entry, Policy | str]]:
    """Returns the metadata that a restore must add, and the metadata that it may add."""
    scopes = (snapshot.scope, request)
    has_whole_databases = snapshot.scope == Scope() and request == Scope(request.database)
    is_whole = snapshot.scope == request == Scope()
    required: dict[Entry, Policy | str] = {}
    optional: dict[Entry, Policy | str] = {}
    for entry, value in snapshot.state.metadata.items():
        is_selected = entry.kind == "user" or all(s.database in (None, entry.database) for s in scopes)
        if entry in target.metadata or not is_selected:
            continue
        match entry.kind:
            case "database":
                is_required = True
            case "policy" | "default":
                name = entry.name or str(value)
                if not all(scope.has_policy(entry.database, name) for scope in scopes):
                    continue
                is_required = True
            case "query":
                is_required = has_whole_databases
            case "user":
                is_required = is_whole
            case "grant":
                has_user = Entry("user", "", entry.name) in target.metadata
                # If both the user and the database exist, the privilege may have been revoked on purpose.
                may_be_revoked = has_user and Entry("database", entry.database) in target.metadata
                is_required = has_whole_databases and (is_whole or has_user) and not may_be_revoked
        (required if is_required else optional)[entry] = value
    return required, optional
