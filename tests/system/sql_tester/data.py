"""Generates the points of a seed: two years in the past, and a few points in the future.

Timestamps and the values of `f` are unique in a measurement, so no result depends on how ties are broken.
For the same reason, `mode` only reads the constant field `k`. Floats are multiples of 1/4, so sums are exact.

Some names are absent from most time ranges. Only the first pod has the tags `rack` and `state`, only early
points have the field `old`, and only late ones have the field `state`. `never` is not stored at all.
The field `mixed` is text in early shards and a float in late ones.
"""

from collections import Counter
from random import Random

from .model import DAY, HOUR, Kind

START = 1_656_633_600 * 10**9  # 2022-07-01
END = START + 731 * DAY
EARLY, LATE = START + 200 * DAY, END - 200 * DAY
FUTURE = 3_155_760_000 * 10**9  # 2070-01-01
FUTURE_END = FUTURE + 100 * DAY
# The weeks around 2023-03-29 and 2023-11-01 have clock changes, and enough points for daily windows.
BUSY = [START + 271 * DAY, START + 488 * DAY]
# The hours around these clock changes, and those a day away, have enough points for hourly windows.
CLOCK_CHANGES = {
    1_679_792_400 * 10**9: "Europe/Berlin", 1_698_541_200 * 10**9: "Europe/Berlin",
    1_699_164_000 * 10**9: "America/New_York",
    # These change by half an hour.
    1_680_361_200 * 10**9: "Australia/Lord_Howe", 1_696_087_800 * 10**9: "Australia/Lord_Howe",
    # These repeat the hour before midnight, and skip the one after it.
    1_679_799_600 * 10**9: "America/Asuncion", 1_696_132_800 * 10**9: "America/Asuncion",
}
MEASUREMENTS = ["power", "flow", "net"]
# Only joins read these measurements, which each lack a tag. The others have both tags in every shard.
HOSTLESS, SITELESS = "price", "stock"
MISSING_TAGS = {HOSTLESS: ["host", "rack", "state_tag"], SITELESS: ["site"]}
TAGS = {"host": ["a", "b", "B", ""], "site": ["east", "west", ""]}
# Hosts that replace each other.
PODS = [f"pod{number}" for number in range(8)]
FIRST_POD_TAGS = {"rack": "ok", "state": "busy"}
# Shard groups are 40 weeks long, and counted from the year 1.
SHARD_DURATION, YEAR_ONE = 280 * DAY, -719_162 * DAY
FIRST_POD_END = START + (END - START) // len(PODS)
FIRST_POD_SHARDS_END = FIRST_POD_END + (YEAR_ONE - FIRST_POD_END) % SHARD_DURATION
# `c`, `d` and `huge` are counters.
FIELDS: dict[str, Kind] = {
    "f": "float", "i": "integer", "c": "integer", "d": "float", "k": "integer", "s": "string", "b": "boolean",
    "huge": "integer", "old": "float", "state": "string", "never": "float",
    "txt": "string", "mixed": "string",
}
# The sum of two such values overflows, and a float cannot tell their neighbors apart.
HUGE = 3 * 2**61
STRINGS = ["ok", "busy", "Down", "été"]
TEXTS = ["12.75", " 7 ", "-3.5", "-0.25", "0", "+4", "1e2", "21", "TRUE", "f", "5 kW", "NaN", "inf"]
SQL_TYPES = {"float": "DOUBLE", "integer": "BIGINT", "string": "VARCHAR", "boolean": "BOOLEAN"}
COLUMNS = dict.fromkeys(["m", *TAGS, "rack", "state_tag", "stored_tags"], "VARCHAR") | {"t": "BIGINT"}
COLUMNS |= {field: SQL_TYPES[kind] for field, kind in FIELDS.items()}
LINE_FORMATS = {"float": "{}", "integer": "{}i", "string": '"{}"', "boolean": "{}"}
# For each measurement.
PAST_POINTS, FUTURE_POINTS = 350, 12


def timestamp(random: Random, boundaries: list[int]) -> int:
    draw = random.random()
    if draw < 0.2:
        day = random.choice(list(CLOCK_CHANGES)) + random.choice([-1, 0, 0, 1]) * DAY
        return day + random.randrange(-8, 8) * HOUR // 4
    if draw < 0.47:
        return random.randrange(START, END)
    if draw < 0.68:
        return random.choice(BUSY) + random.randrange(-7 * 48, 7 * 48) * HOUR // 2
    return random.choice(boundaries) + random.choice([0, 0, 0, -1, -1, 1, HOUR // 2, -HOUR // 2, HOUR])


def choose_series(random: Random, series: list[tuple[str, str]], time: int) -> tuple[str, str]:
    if START <= time < END and random.random() < 0.2:
        return PODS[(time - START) * len(PODS) // (END - START)], "east"
    # One series pauses for more than a shard group, one ends early, one starts late, and one is sparse.
    paused = START + 60 * DAY < time < LATE
    return random.choices(series, [8, 8, 4 * (not paused), 4 * (time < EARLY), 4 * (time >= EARLY), 1])[0]


def choose_fields(random: Random, time: int) -> list[str]:
    stored = {"old": time < EARLY, "state": LATE <= time < END, "never": False}
    stored["mixed"] = not EARLY <= time < LATE
    return [field for field in FIELDS if stored.get(field, True) and random.random() < 0.65] or ["f"]


def generate(random: Random, boundaries: list[int]) -> tuple[str, str]:
    """Returns the same points as line protocol, and as SQL that creates the table `points`."""
    lines, rows = [], []
    for name in [*MEASUREMENTS, *MISSING_TAGS]:
        series = random.sample([(host, site) for host in TAGS["host"] for site in TAGS["site"]], 6)
        counters: Counter[tuple[str, str]] = Counter()
        times = sorted({timestamp(random, boundaries) for _ in range(PAST_POINTS)})
        times += sorted(random.sample(range(FUTURE, FUTURE_END, HOUR), FUTURE_POINTS))
        for time, quarters in zip(times, random.sample(range(-100, 400), len(times)), strict=True):
            key = (PODS[0], "east") if time == times[0] else choose_series(random, series, time)
            if time in (times[-FUTURE_POINTS], times[-1]):
                key = ("a", "east")
            key = ("" if name == HOSTLESS else key[0], "" if name == SITELESS else key[1])
            counter = counters[key] = random.randrange(20) + (counters[key] if random.random() < 0.85 else 0)
            values = {
                "f": quarters / 4, "i": random.randint(-3, 9), "c": counter, "d": counter / 4,
                "k": len(name), "s": random.choice(STRINGS), "b": random.random() < 0.5,
                "huge": HUGE + counter, "old": counter / 2, "state": random.choice(STRINGS),
                "txt": random.choice(TEXTS), "mixed": f"{counter / 4:g}",
            }
            present = choose_fields(random, time)
            tags = dict(zip(TAGS, key, strict=True))
            tags |= FIRST_POD_TAGS if key[0] == PODS[0] else dict.fromkeys(FIRST_POD_TAGS, "")
            tag_set = "".join(f",{tag}={value}" for tag, value in tags.items() if value)
            kinds = {**FIELDS, "mixed": "string" if time < EARLY else "float"}
            fields = ",".join(f"{f}={LINE_FORMATS[kinds[f]].format(values[f])}" for f in present)
            lines.append(f"{name}{tag_set} {fields} {time}")
            cells = [str(values[field]) if field in present else "null" for field in FIELDS]
            rows.append(",".join([name, *tags.values(), "/".join(key), str(time), *cells]))
    casts = ", ".join(f"nullif(r[{n}], 'null')::{COLUMNS[c]} AS {c}" for n, c in enumerate(COLUMNS, 1))
    source = f"SELECT split(unnest(split('{';'.join(rows)}', ';')), ',') r"
    return "\n".join(lines), f"CREATE OR REPLACE TABLE points AS SELECT {casts} FROM ({source})"
