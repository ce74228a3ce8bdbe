"""The series that the tester writes, and their line protocol."""

import re
import time

from .history import Point, Series

DAY_MS = 86_400_000
# The first timestamp in each of two shard groups: a historical one, whose shards can move, and today's.
GROUP_STARTS = (18_262 * DAY_MS, int(time.time() * 1000) // DAY_MS * DAY_MS)

# Points of the first measurement are written once. The second gets overwrites and DELETE, the third
# overwrites and DROP MEASUREMENT.
APPENDED, CHANGED, DROPPED = MEASUREMENTS = ("appended", "changed", "dropped")
ALL_SERIES = [
    Series(measurement, tag, group)
    for measurement in MEASUREMENTS
    for tag in "abcd"
    for group in range(len(GROUP_STARTS))
]
LINE = re.compile(r"^(\w+),k=(\w+) v=(-?\d+)i (\d+)$", re.MULTILINE)


def to_line(point: Point, value: int) -> str:
    series = point.series
    return f"{series.measurement},k={series.tag} v={value}i {GROUP_STARTS[series.group] + point.offset}"


def to_point(measurement: str, tag: str, time_ms: int) -> Point:
    group = int(time_ms >= GROUP_STARTS[1])
    return Point(Series(measurement, tag, group), time_ms - GROUP_STARTS[group])


def parse_lines(text: str) -> dict[Point, int]:
    """Returns the points in the output of `tidemarkd inspect`, whose timestamps are in nanoseconds."""
    return {
        to_point(measurement, tag, int(time_ns) // 1_000_000): int(value)
        for measurement, tag, value, time_ns in LINE.findall(text)
    }


def from_clause(series: Series, offsets: range = range(DAY_MS)) -> str:
    first, end = (GROUP_STARTS[series.group] + offset for offset in (offsets.start, offsets.stop))
    return f"FROM {series.measurement} WHERE k = '{series.tag}' AND time >= {first}ms AND time < {end}ms"
