"""Local clock arithmetic on single timestamps, for which a SQL statement would be too slow."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from .model import HOUR, Window

SECOND = 10**9
# Clocks change only at multiples of this.
QUARTER = HOUR // 4


def local(time: int, zone: str) -> datetime:
    return datetime.fromtimestamp(time // SECOND, ZoneInfo(zone))


def instant(clock: datetime) -> int:
    """A repeated or skipped time has the UTC offset from before the clock change."""
    return int(clock.replace(fold=0).timestamp()) * SECOND


def month_number(clock: datetime) -> int:
    return clock.year * 12 + clock.month - 1


def counterpart(time: int, length: Window, zone: str) -> int | None:
    """Returns the time that `shift` pairs with a time, if there is one."""
    if length.hours % 24:
        return time - length.duration
    clock = local(time, zone)
    year, month = divmod(month_number(clock) - length.months, 12)
    try:
        earlier = clock.replace(year=year, month=month + 1) - timedelta(hours=length.hours)
    except ValueError:
        return None
    skipped = local(instant(earlier), zone).time() != earlier.time()
    return None if clock.fold or skipped else instant(earlier) + time % SECOND


def shifted_bound(time: int, length: Window, zone: str) -> int:
    """Moves a bound of a time range back. One without a counterpart first advances until it has one."""
    while (earlier := counterpart(time, length, zone)) is None:
        time += QUARTER - time % QUARTER
    return earlier
