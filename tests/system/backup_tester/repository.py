"""The model of the repository: its snapshots, its corrupt files, and the lost points that it must keep."""

import re
from pathlib import Path
from random import Random

from . import observe, predict
from .changes import Site
from .cluster import Row
from .model import Cause, Gap, Group, Point, Points, Scope, Snapshot, Violation
from .tools import REPOSITORY, Tools

# A snapshot lists the keys of its files, then has its loss record, and then lists the keys of all files.
FILE_KEY = re.compile(rb"files/\d+/(\d+)/[0-9a-f]+\.tsm")
LOSS_RECORD = b'{"last_id"'
# A TSM file has a header, its contents, zeros that nothing reads, and a footer.
HEADER_BYTES, FOOTER_BYTES = 8, 256


class Repository:
    def __init__(self, directory: Path, tools: Tools) -> None:
        self.path = directory / REPOSITORY
        # Oldest first.
        self.snapshots: list[Snapshot] = []
        # The clusters that have been backed up, by ID.
        self.sites: dict[str, Site] = {}
        # The points of each loss that a server has reported, with its cluster's snapshots until then.
        self._losses: list[tuple[set[Point], list[Snapshot]]] = []
        # The original bytes of the files that were corrupted.
        self._originals: dict[str, bytes] = {}
        self._contents: dict[tuple[str, Group], Points] = {}
        self._tools = tools

    def reset(self) -> None:
        """Forgets everything, because a new repository has taken this one's place."""
        self.snapshots, self._losses, self._originals = [], [], {}

    def check_list(self, rows: list[Row]) -> None:
        expected = [(it.id, it.cluster, it.scope, it.is_complete()) for it in self.snapshots]
        found = [(row["id"], row["cluster"], listed_scope(row), row["complete"]) for row in rows]
        if found != expected:
            raise Violation(
                f"expected the snapshots (id, cluster, scope, complete)\n{expected}\nfound\n{found}"
            )
        for row in rows:
            if row["before_loss"] and not self.sites[row["cluster"]].has_had_damage:
                raise Violation(f"snapshot {row['id']} is marked as before a loss, but its cluster had none")

    def files(self, snapshot: Snapshot) -> dict[str, int]:
        """Returns the key of each file of a snapshot, with its shard."""
        (path,) = self.path.glob(f"snapshots/*-{snapshot.id}.snapshot")
        listing = path.read_bytes().rpartition(LOSS_RECORD)[0]
        return {it[0].decode(): int(it[1]) for it in FILE_KEY.finditer(listing)}

    def shard_points(self, snapshot: Snapshot, group: Group, shard: int) -> Points:
        """Returns the snapshot's points that are in the files of a shard."""
        keys = [key for key, owner in self.files(snapshot).items() if owner == shard]
        return {p: snapshot.state.points[p] for key in keys for p in self._live_points(snapshot, group, key)}

    def corrupt(self, key: str, random: Random) -> None:
        # Its contents cannot be read afterward.
        for snapshot in self.snapshots:
            if shard := self.files(snapshot).get(key):
                self._live_points(snapshot, group_of(snapshot.groups, shard), key)
        self._originals[key] = flip_bit(self.path / key, random)

    def corrupt_files(self, snapshots: list[Snapshot]) -> set[str]:
        """Returns the keys of the snapshots' files that are corrupt, and that no backup has replaced."""
        if not self._originals:
            return set()
        keys = {key for snapshot in snapshots for key in self.files(snapshot) if key in self._originals}
        return {key for key in keys if (self.path / key).read_bytes() != self._originals[key]}

    def damaged_shards(self, snapshot: Snapshot) -> set[int]:
        return {self.files(snapshot)[key] for key in self.corrupt_files([snapshot])}.union(
            snapshot.shortfalls
        )

    def replaced_shards(self, snapshot: Snapshot) -> dict[int, int]:
        """Returns the shard that each one has replaced, as far as older snapshots show."""
        current = {group.id: group.shards for group in snapshot.stored_groups()}
        return {
            new: old
            for older in self.older(snapshot)
            for group in older.stored_groups()
            for old, new in zip(group.shards, current.get(group.id, ()), strict=False)
            if old != new
        }

    def gaps(self, snapshot: Snapshot, *, with_replaced: bool) -> list[Gap]:
        gaps = []
        for shard in sorted(self.damaged_shards(snapshot)):
            group = group_of(snapshot.groups, shard)
            doubtful = self._unreadable(snapshot, {shard})
            intact = self.shard_points(snapshot, group, shard).keys() - doubtful
            fill = self._fill(snapshot, shard)
            cause: Cause = "incomplete" if shard in snapshot.shortfalls else "corrupt"
            gaps.append(Gap(group, shard, cause, doubtful, intact, *fill))
        for new, old in self.replaced_shards(snapshot).items() if with_replaced else []:
            group = group_of(snapshot.groups, new)
            cause = "removed" if old in self.sites[snapshot.cluster].removed_shards else "dropped"
            intact = set(self.shard_points(snapshot, group, new))
            gaps.append(Gap(group, old, cause, set(), intact, *self._fill(snapshot, old)))
        return gaps

    def protect(self, cluster: str | None, lost: set[Point]) -> bool:
        """Takes note of points that a server has reported lost. Returns whether any of them has a copy."""
        self._losses.append((set(lost), [it for it in self.snapshots if it.cluster == cluster]))
        return bool(self._last_copies(*self._losses[-1]))

    def give_up(self, snapshot: Snapshot) -> None:
        """Forgets the lost points in a snapshot that the operator removes by its ID."""
        for lost, earlier in self._losses:
            if snapshot in earlier:
                lost -= self._last_copies(lost, earlier).keys() & snapshot.state.points.keys()

    def holders(self) -> dict[frozenset[str], Point]:
        """Returns each set of snapshots that has all readable copies of a lost point, with such a point."""
        holders = {}
        for lost, earlier in self._losses:
            own = [it for it in self.snapshots if earlier and it.cluster == earlier[0].cluster]
            unreadable = {it.id: self._unreadable(it, self.damaged_shards(it)) for it in own}
            for point, value in self._last_copies(lost, earlier).items():
                ids = (it.id for it in own if it.state.points.get(point) == value)
                holders[frozenset(id for id in ids if point not in unreadable[id])] = point
        return holders

    def _last_copies(self, lost: set[Point], earlier: list[Snapshot]) -> Points:
        remaining = [it for it in earlier if it in self.snapshots]
        return predict.last_copies(
            [(it, self._unreadable(it, self.damaged_shards(it))) for it in remaining], lost
        )

    def older(self, snapshot: Snapshot) -> list[Snapshot]:
        """Returns the earlier snapshots of the same cluster, oldest first."""
        return [
            it for it in self.snapshots[: self.snapshots.index(snapshot)] if it.cluster == snapshot.cluster
        ]

    def _unreadable(self, snapshot: Snapshot, shards: set[int]) -> set[Point]:
        points = {point for shard in shards for point in snapshot.shortfalls.get(shard, ())}
        for key in self.corrupt_files([snapshot]):
            if (shard := self.files(snapshot)[key]) in shards:
                points |= self._live_points(snapshot, group_of(snapshot.groups, shard), key)
        return points

    def _fill(self, snapshot: Snapshot, shard: int) -> tuple[str | None, Points]:
        """Returns the newest older snapshot that has all of a shard, and its points of that shard."""
        for older in reversed(self.older(snapshot)):
            for group in older.stored_groups():
                if shard in group.shards and shard not in self.damaged_shards(older):
                    return older.id, self.shard_points(older, group, shard)
        return None, {}

    def _live_points(self, snapshot: Snapshot, group: Group, key: str) -> set[Point]:
        group = group._replace(shards=())
        if (key, group) not in self._contents:
            self._contents[key, group] = self._tools.read_file(self.path / key, group)
        return live_points(self._contents[key, group], snapshot.state.points)


def live_points(file: Points, points: Points) -> set[Point]:
    """Returns the points of a file that have not been deleted or overwritten."""
    return {point for point, value in file.items() if points.get(point) == value}


def group_of(groups: list[Group], shard: int) -> Group:
    return next(group for group in groups if shard in group.shards)


def flip_bit(path: Path, random: Random, *, in_footer: bool = False) -> bytes:
    """Changes one bit of a TSM file that a checksum covers. Returns the original bytes."""
    original = path.read_bytes()
    contents = range(HEADER_BYTES, len(original[:-FOOTER_BYTES].rstrip(b"\0")))
    footer = range(len(original) - FOOTER_BYTES, len(original))
    offset = random.choice(footer if in_footer or random.random() < 0.2 else contents)
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(bytes([original[offset] ^ 1 << random.randrange(8)]))
    return original


def listed_scope(row: Row) -> Scope:
    start, end = (row[bound] and observe.parse_time(row[bound]) for bound in ("start", "end"))
    return Scope(row["database"], row["retention_policy"], None, start, end)
