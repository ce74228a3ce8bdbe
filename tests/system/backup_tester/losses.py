"""The steps in which a server loses data. Each ends with a cluster that can be read in full again."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

from system_harness.waiting import TIMEOUT, NotYet, retry, wait_for

from . import observe
from .changes import TIMES, Journal, NotApplicable, Site
from .cluster import Node
from .model import DAY, Entry, Group, Point, Points, Scope, Violation
from .predict import Options
from .repository import Repository, flip_bit, group_of, live_points
from .restores import Restores
from .tools import Tools


class Losses:
    def __init__(
        self, site: Site, repository: Repository, tools: Tools, random: Random, journal: Journal
    ) -> None:
        self.restores = Restores(site, repository, tools, random, journal)
        self.backups = self.restores.backups
        self._site = site
        self._repository = repository
        self._tools = tools
        self._random = random
        self._journal = journal
        # A backup's export can keep these files on disk for minutes after their repair.
        self._corrupted: set[Path] = set()

    def steps(self) -> dict[Callable[[], None], float]:
        """Returns the steps with their weights."""
        return self.backups.steps() | self.restores.steps() | {self.corrupt_server_file: 3}

    def remove_node(self) -> None:
        """Kills a node for good, and removes it with `-force`."""
        site, nodes = self._site, self._site.cluster.nodes
        if not any(it.cluster == site.id for it in self._repository.snapshots):
            self.backups.backup()
        site.cluster.wait_until_replicated()
        # The first of two nodes is the only voter.
        dead = self._random.choice(nodes[len(nodes) == 2 :])
        groups = observe.read_groups(dead)
        self._journal.actions.append(f"kill -9 {dead.name}")
        dead.kill()
        site.has_had_damage = True
        nodes.remove(dead)
        # The points of the lost shards are known only after the removal.
        at_risk: dict[int, set[Point]] = {shard: set() for group in groups for shard in group.shards}
        if self._random.random() < 0.3:
            self.backups.back_up(Scope(), "-skip-errors", at_risk=at_risk)

        def remove() -> None:
            flags = ["-host", site.any_node().address, "-force"]
            if (result := self._tools.run_on(dead.rpc_address, "cluster remove", flags)).status != 0:
                raise NotYet(result.stderr)

        retry(remove, interval=1)
        site.cluster.wait_until_replicated()
        shards = observe.read_lost_shards(site.any_node(), "lost shard")
        site.removed_shards |= shards
        lost = self._accept_loss([group_of(groups, shard) for shard in shards])
        for shard in shards:
            at_risk[shard].update(filter(group_of(groups, shard).contains, lost))
        self._protect(lost, "forced removals")
        self._continue_backups()
        if self._random.random() < 0.5:
            newest = [it for it in self._repository.snapshots if it.cluster == site.id][-1]
            replaces = self._random.random() < 0.5
            self.restores.run(
                Options(snapshot=newest.id, replaces=replaces, skips_expired=True, fills_gaps=True)
            )

    def corrupt_server_file(self) -> None:
        """Flips a bit of a stopped node's TSM file, backs up, and repairs the shard."""
        site, node = self._site, self._site.any_node()
        is_replicated = len(site.cluster.nodes) > 1
        shards = {shard for shard, count in observe.read_owners(node).items() if (count > 1) == is_replicated}
        if not shards or not site.state.points:
            raise NotApplicable
        # A file that is not in the repository yet, in a shard that is, leaves a gap that can be filled.
        if not is_replicated and self._random.random() < 0.7:
            self._write_near(self._random.choice(sorted(site.state.points)))
        groups = observe.read_groups(node)
        self._journal.actions.append(f"stop {node.name}")
        node.stop()
        paths = [path for path in node.root.glob("data/data/*/*/*.tsm") if int(path.parent.name) in shards]
        paths = sorted(set(paths) - self._corrupted, key=lambda path: (path.stat().st_mtime_ns, path))
        for path in paths[::-1] if self._random.random() < 0.5 else self._random.sample(paths, len(paths)):
            group = group_of(groups, int(path.parent.name))
            contents = self._tools.read_file(path, group)
            # No query would notice the corruption of a file without live points.
            if live_points(contents, site.state.points):
                break
        else:
            site.cluster.restart([node])
            return
        self._journal.actions.append(f"flip a bit of {path.relative_to(node.root)}, and start {node.name}")
        # Every read of the shard notices a corrupt footer, so the cluster is certain to repair it.
        flip_bit(path, self._random, in_footer=is_replicated)
        self._corrupted.add(path)
        site.has_had_damage = True
        repairs = count_repairs(node)
        node.start()
        retry(lambda: node.request("/ready"))
        if is_replicated:
            self.backups.back_up(Scope(), at_risk={})

            # A query succeeds even before the repair, because it falls back to another replica.
            def is_repaired() -> bool:
                return is_readable(node, group) and (count_repairs(node) > repairs or not path.exists())

            wait_for("the repair of a replica", is_repaired, TIMEOUT, interval=0.2)
            site.cluster.wait_until_replicated()
            site.state.check(observe.read_state(node), node.name)
            self._journal.counts["corrupt server files: another replica has the shard"] += 1
        else:
            self._survive_corruption(node, path, group, contents)

    def _survive_corruption(self, node: Node, path: Path, group: Group, contents: Points) -> None:
        site, shard = self._site, int(path.parent.name)
        if self._random.random() < 0.6:
            self._write_near(self._random.choice(sorted(contents)))
        unreadable = live_points(contents, site.state.points)
        if self._random.random() < 0.5:
            self._is_noticed(node, group, shard)
        snapshot = self.backups.back_up(Scope(), at_risk={shard: unreadable})
        is_noticed = self._is_noticed(node, group, shard)
        if is_noticed:
            self._protect(unreadable, "corrupt server files")

        # A restore repairs a shard if it has points for all of it, perhaps from an older snapshot.
        whole = [
            it
            for it in self._repository.snapshots
            if it.cluster == site.id
            and group in it.stored_groups()
            and shard not in self._repository.damaged_shards(it)
        ]
        can_restore = whole and self._repository.shard_points(whole[-1], group, shard)
        if is_noticed and can_restore and self._random.random() < 0.7:
            source = self._random.choice([snapshot, whole[-1]])
            options = Options(
                Scope(group.database, group.policy),
                source.id,
                replaces=self._random.random() < 0.5,
                skips_expired=True,
                fills_gaps=source is not whole[-1],
            )
            self.restores.run(options, unreadable=unreadable)
            self._journal.counts[
                f"corrupt server files: repaired by restore{' -fill-gaps' * options.fills_gaps}"
            ] += 1
        else:
            site.execute(f"DROP SHARD {shard}")
            self._accept_loss([group])
            self._journal.counts["corrupt server files: shard dropped"] += 1
        self._continue_backups()

    def _is_noticed(self, node: Node, group: Group, shard: int) -> bool:
        """Reads a policy. If that hits corruption, waits until the server has reported the shard."""
        if is_readable(node, group):
            return False

        def check_report() -> None:
            if shard not in observe.read_lost_shards(node, "corrupt file"):
                raise NotYet(f"SHOW LOSS does not list shard {shard}")

        retry(check_report)
        return True

    def _write_near(self, point: Point) -> None:
        """Writes to a point's series, on the same day and so in the same shard."""
        policy = self._site.state.policy(point.database, point.policy)
        assert policy is not None
        times = [t for t in TIMES if t // DAY == point.time // DAY and t >= policy.writable_from()]
        if times:
            rows = [(point.measurement, point.host, t) for t in times]
            self._site.write_rows(Entry("policy", point.database, point.policy), rows)

    def _accept_loss(self, groups: list[Group]) -> set[Point]:
        """Removes from the model the points of `groups` that the cluster no longer has, and returns them."""
        site, node = self._site, self._site.any_node()
        found = observe.read_state(node)
        absent = site.state.points.keys() - found.points.keys()
        lost = {point for point in absent if any(group.contains(point) for group in groups)}
        site.state.remove_points(lost.__contains__)
        site.state.check(found, node.name)
        return lost

    def _protect(self, lost: set[Point], cause: str) -> None:
        has_copies = self._repository.protect(self._site.id, lost)
        self._journal.counts[
            f"{cause}: {'points with a copy' if has_copies else 'no backed-up point'} lost"
        ] += 1

    def _continue_backups(self) -> None:
        """Runs the nightly job, which must not displace the snapshots with the lost points."""
        if self._random.random() < 0.3:
            self._site.execute("DROP LOSS ALL")
        if self._repository.holders() and self._random.random() < 0.25:
            with suppress(NotApplicable):
                self.backups.corrupt_repository_file()
        if self._random.random() < 0.7:
            self.backups.backup()
            self.backups.keep_last(1)


def count_repairs(node: Node) -> int:
    return node.log_path.read_bytes().count(b"it had a corrupt file")


def is_readable(node: Node, group: Group) -> bool:
    """Returns whether a query reads the group's retention policy without finding corruption."""
    try:
        retry(lambda: observe.read_points(node, [Entry("policy", group.database, group.policy)]))
    except Violation as error:
        if "corrupt" not in str(error):
            raise
        return False
    return True
