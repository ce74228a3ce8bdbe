"""The points that are written, and the query results that follow from them."""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from system_harness.waiting import NotYet

from .clock import DAY, HOUR
from .node import Node, Violation

MONTH_DAYS = 30
# The hours of the day that get points, each in a shard group of its own.
HOURS = (0, 6, 12, 18)
HOSTS, PODS, METRICS = 10, 50, 200


class Policy(NamedTuple):
    name: str
    duration: int
    group: int


HOURLY = Policy("hourly", DAY, HOUR)
DAILY = Policy("daily", (MONTH_DAYS - 1) * DAY, DAY)
ROLLUP = DAILY._replace(name="rollup")
POLICIES = (HOURLY, DAILY, ROLLUP)

CONTINUOUS_QUERY = "SELECT sum(v) AS v INTO rollup.cpu FROM daily.cpu GROUP BY time(1d), id"


class Point(NamedTuple):
    policy: Policy
    measurement: str
    id: str
    time: int
    value: int

    def line(self) -> str:
        """The name of the second field changes daily."""
        return f"{self.measurement},id={self.id} v={self.value}i,f{self.time // DAY}=1 {self.time}"

    def expiry(self) -> int:
        return (self.time // self.policy.group + 1) * self.policy.group + self.policy.duration


def points_of(day: int) -> list[Point]:
    """Hosts and metrics stay the same. Pods and a job's measurement last for one day."""
    times = [day * DAY + hour * HOUR for hour in HOURS]
    keys = [(it, "cpu", f"h{n}", time) for it in (HOURLY, DAILY) for n in range(HOSTS) for time in times]
    keys += [(DAILY, "pod", f"p{day}-{n}", time) for n in range(PODS) for time in (times[0], times[-1])]
    keys += [(DAILY, f"exporter_component_{n}_seconds_total", "h0", times[0]) for n in range(METRICS)]
    keys += [(DAILY, f"job{day}", "h0", times[0])]
    return [Point(*key, value=(day * 31 + n) % 1000 + 1) for n, key in enumerate(keys)]


class Model:
    def __init__(self) -> None:
        self.points: list[Point] = []

    def remove(self, is_removed: Callable[[Point], bool]) -> None:
        self.points = [point for point in self.points if not is_removed(point)]

    def _select(self, policy: Policy, measurement: str) -> list[Point]:
        return [it for it in self.points if it.measurement == measurement and it.policy is policy]

    def roll_up(self, day: int) -> None:
        """Adds the result of `CONTINUOUS_QUERY` for a day."""
        sums: Counter[str] = Counter()
        for point in self._select(DAILY, "cpu"):
            sums[point.id] += point.value if point.time // DAY == day else 0
        self.points += [Point(ROLLUP, "cpu", host, day * DAY, value) for host, value in sums.items()]

    def check_sums(self, node: Node, policy: Policy, measurement: str) -> None:
        expected: Counter[tuple[str, int]] = Counter()
        for point in self._select(policy, measurement):
            expected[point.id, point.time // DAY * DAY] += point.value
        statement = (
            f"SELECT sum(v) FROM {policy.name}.{measurement} "
            "WHERE time > now() - 400d GROUP BY id, time(1d) fill(none)"
        )
        actual = [((row["id"], row["time"]), row["sum"]) for row in node.query(statement)]
        if sorted(actual) != sorted(expected.items()):
            # A continuous query runs some time after its window has ended.
            failure = NotYet if policy is ROLLUP else Violation
            raise failure(f"{node.name}: {statement}: differs in {sorted(expected.items() ^ actual)[:6]}")

    def check_schema(self, node: Node) -> None:
        for statement, column, expected in [
            ("SHOW MEASUREMENTS", "name", {it.measurement for it in self.points}),
            ("SHOW TAG VALUES FROM pod WITH KEY = id", "value", {it.id for it in self._select(DAILY, "pod")}),
        ]:
            if difference := expected ^ {row[column] for row in node.query(statement)}:
                raise Violation(f"{node.name}: {statement}: differs in {sorted(difference)[:6]}")
