"""The DuckDB connection and its calendar arithmetic."""

import re
from bisect import bisect_right

import duckdb  # type: ignore[import-not-found]

from .model import DAY, HOUR, Expr, Row, Window

ZONES = [
    "UTC", "Europe/Berlin", "America/New_York", "Asia/Kathmandu", "Australia/Lord_Howe", "America/Asuncion",
]
PARTS = {
    "year": (2022, 2024), "quarter": (1, 4), "month": (1, 12), "day": (1, 31), "hour": (0, 23),
    "minute": (0, 59), "second": (0, 59), "dow": (0, 6), "isodow": (1, 7), "doy": (1, 366), "week": (1, 53),
    "millisecond": (0, 6 * 10**4), "microsecond": (0, 6 * 10**7), "nanosecond": (0, 6 * 10**10),
    "epoch": (1_660_000_000, 1_720_000_000),
}
# How long these parts stay the same. The others change on quarter hours, as all UTC offsets are such.
RESOLUTIONS = {
    "minute": 60 * 10**9, "second": 10**9, "epoch": 10**9, "millisecond": 10**6, "microsecond": 1000,
    "nanosecond": 1,
}
# Stands for `now()` in SQL until a query runs.
NOW = "$now"

# `instant` does not use DuckDB's conversion, because the first occurrence of a repeated time must win.
# A macro copies its argument for each use, which the lambdas avoid.
SETUP = """
SET threads = 1;
SET TimeZone = 'UTC';
CREATE MACRO modulo(t, n) AS (t % n + n) % n;
CREATE MACRO wall(t, z) AS timezone(z, make_timestamptz(t // 1000));
CREATE MACRO round_down(t, n) AS t - modulo(t, n);
CREATE MACRO utc_offset(t, z) AS epoch_ns(wall(t, z)) - t;
CREATE MACRO candidate(clock, z, shift) AS epoch_ns(clock) - utc_offset(epoch_ns(clock + to_days(shift)), z);
CREATE MACRO instant(clock, z) AS CASE
    WHEN wall(candidate(clock, z, -2), z) != clock AND wall(candidate(clock, z, 2), z) = clock
    THEN candidate(clock, z, 2) ELSE candidate(clock, z, -2) END;
CREATE MACRO unit_start(unit, t, z) AS list_transform(
    [date_trunc(unit, wall(round_down(t, 1000), z))::TIMESTAMP], lambda clock: instant(clock, z))[1];
CREATE MACRO add_months(t, n, z) AS
    list_transform([wall(round_down(t, 1000), z) + to_months(n)], lambda clock: instant(clock, z))[1]
    + modulo(t, 1000);
CREATE MACRO hour_start(t, z) AS list_max(list_filter(
    list_transform([round_down(t, 900000000000)],
        lambda q: range(q, q - 7200000000000, -900000000000))[1],
    lambda q: minute(wall(q, z)) = 0 OR hour(wall(q, z)) != hour(wall(q - 1000, z))));
CREATE MACRO parse_number(s) AS TRY_CAST(
    regexp_replace(regexp_replace(regexp_extract(lower(trim(s)), '^([-+0-9.e]+|t|true|f|false)$'),
        '^t.*', '1'), '^f.*', '0') AS DOUBLE);
CREATE MACRO format_float(x) AS list_transform([(x::DOUBLE + 0)::VARCHAR], lambda s: CASE
    WHEN s LIKE '%e+%' THEN s::DECIMAL(38, 0)::VARCHAR ELSE regexp_replace(s, '[.]0$', '') END)[1];
"""


def part_sql(part: str, zone: str) -> str:
    """Returns the SQL for a date part of the column `t`."""
    if part == "epoch":
        return "(t // 1000000000)"
    if part == "nanosecond":
        return "(t % 60000000000)"
    return f"date_part('{part}', wall(t, '{zone}'))"


def resolution(schedule: list[Expr]) -> int:
    """Returns the length of the time slots within which a schedule cannot change."""
    parts = [part for term in schedule for part in re.findall(r"date_part\('(\w+)'", term.influxql)]
    return min(RESOLUTIONS.get(part, HOUR // 4) for part in parts)


def has_period(term: Expr) -> bool:
    """Returns whether a term tests a date part of an hour or longer."""
    return any(part not in RESOLUTIONS for part in re.findall(r"date_part\('(\w+)'", term.influxql))


class Oracle:
    def __init__(self) -> None:
        self.connection = duckdb.connect(config={"autoinstall_known_extensions": False})
        self.connection.execute(SETUP)
        # On tables this small, the other optimizers cost more time than they save.
        useful = {"filter_pushdown", "unused_columns"}
        unused = [name for (name,) in self.run("FROM duckdb_optimizers()") if name not in useful]
        self.run(f"SET disabled_optimizers = '{','.join(unused)}'")
        self.window_tables: dict[tuple[Window, str], str] = {}
        self.starts: dict[str, list[int]] = {}
        self.labels: dict[str, dict[int, int]] = {}

    def run(self, sql: str) -> list[Row]:
        return list(self.connection.execute(sql).fetchall())

    def windows(self, window: Window, zone: str) -> str:
        """Returns the name of a table with each window's number `n`, start `lo` and exclusive end `hi`.

        `label` is the local time at which the window should start, even if the clock skips it.
        """
        if (window, zone) not in self.window_tables:
            name = self.window_tables[window, zone] = f"windows{len(self.window_tables)}"
            starts = self.calendar_starts(window, zone) if window.months else self.fixed_starts(window, zone)
            self.run(f"""
                CREATE TABLE {name} AS SELECT row_number() OVER w n, lo, lead(lo) OVER w hi, label
                FROM ({starts}) WINDOW w AS (ORDER BY lo)""")
        return self.window_tables[window, zone]

    def calendar_starts(self, window: Window, zone: str) -> str:
        clock = f"TIMESTAMP '1970-01-01' + to_months(n::INT * {window.months})"
        return f"""
            SELECT instant(clock, '{zone}') lo, epoch_ns(clock) AS label FROM (
                SELECT {clock} + INTERVAL '{window.sql_offset}' AS clock
                FROM range({42 * 12 // window.months - 2}, {110 * 12 // window.months + 4}) r(n))"""

    def fixed_starts(self, window: Window, zone: str) -> str:
        """Returns the instants at which the clock shows a multiple of the length, plus the offset."""
        length = window.duration
        phase = f"epoch_ns(TIMESTAMP '1970-01-01' + INTERVAL '{window.sql_offset}')"
        # In days since 1970. Only calendar windows are used with time ranges that reach the future.
        first, last = (19100, 19800) if window.hours < 12 else (18600, 20500)
        first, last = (15300, 22700) if window.hours > 24 else (first, last)
        # A long window reads a repeated or skipped time with the earlier offset, which thus lasts longer.
        return f"""
            WITH changes AS (
                SELECT CASE WHEN {length} > abs(new - old) THEN new - old ELSE 0 END AS jump,
                    t + greatest(jump, 0) AS old_end, t + greatest(-jump, 0) AS new_start, new
                FROM {self.clock_changes(zone)} WHERE t > {first * DAY} AND t < {last * DAY}
                UNION ALL SELECT 0, 0, {first * DAY}, utc_offset({first * DAY}, '{zone}'))
            SELECT lo, lo + new AS label FROM (
                SELECT new, new_start + modulo({phase} - new - new_start, {length}) AS start,
                    unnest(range(start, stop, {length})) lo
                FROM (SELECT *, lead(old_end, 1, {last * DAY}) OVER w stop
                    FROM changes WINDOW w AS (ORDER BY new_start)))"""

    def clock_changes(self, zone: str) -> str:
        """Returns a table with the time `t` of each clock change, and the UTC offsets `old` and `new`."""
        name = f'"{zone}"'
        self.run(f"""
            CREATE TABLE IF NOT EXISTS {name} AS
            SELECT t, utc_offset(t - 1000, '{zone}') AS old, utc_offset(t, '{zone}') AS new FROM (
                SELECT unnest(range(day + {HOUR // 4}, day + {DAY} + 1, {HOUR // 4})) t
                FROM range({15300 * DAY}, {22700 * DAY}, {DAY}) r(day)
                WHERE utc_offset(day, '{zone}') != utc_offset(day + {DAY}, '{zone}'))
            WHERE old != new""")
        return name

    def window_starts(self, window: Window, zone: str) -> list[int]:
        table = self.windows(window, zone)
        if table not in self.starts:
            self.starts[table] = [start for (start,) in self.run(f"SELECT lo FROM {table} ORDER BY n")]
        return self.starts[table]

    def starts_by_label(self, window: Window, zone: str) -> dict[int, int]:
        """Of two windows that start at the same local time, only the first is included."""
        table = self.windows(window, zone)
        if table not in self.labels:
            self.labels[table] = dict(self.run(f"SELECT label, min(lo) FROM {table} GROUP BY label"))
        return self.labels[table]

    def window_index(self, window: Window, zone: str, time: int) -> int:
        return bisect_right(self.window_starts(window, zone), time) - 1

    def window_start(self, window: Window, zone: str, time: int) -> int:
        return self.window_starts(window, zone)[self.window_index(window, zone, time)]

    def boundaries(self, zone: str, start: int, end: int) -> list[int]:
        """Returns a zone's month starts and, three times each to give them weight, its clock changes."""
        months = self.windows(Window("1mo", months=1), zone)
        rows = self.run(f"""
            SELECT lo FROM {months} WHERE lo BETWEEN {start} AND {end}
            UNION ALL SELECT t FROM range(3), {self.clock_changes(zone)} WHERE t BETWEEN {start} AND {end}
            ORDER BY 1""")
        return [row[0] for row in rows]
