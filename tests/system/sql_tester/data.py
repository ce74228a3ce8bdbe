"""Generates the points of a seed.

Timestamps and the values of `f` are unique in a measurement, so no result depends on how ties are broken.
For the same reason, `mode` only reads the constant field `k`. Floats are multiples of 1/4, so sums are exact.
"""

from random import Random

from .model import DAY, HOUR, Kind

START = 1_656_633_600 * 10**9  # 2022-07-01
END = START + 731 * DAY
MEASUREMENTS = ["power", "flow", "net"]
TAGS = {"host": ["a", "b", "B", ""], "site": ["east", "west", ""]}
# `c` and `d` are counters.
FIELDS: dict[str, Kind] = {
    "f": "float", "i": "integer", "c": "integer", "d": "float", "k": "integer", "s": "string", "b": "boolean",
}
STRINGS = ["ok", "busy", "Down", "été"]
SQL_TYPES = {"float": "DOUBLE", "integer": "BIGINT", "string": "VARCHAR", "boolean": "BOOLEAN"}
LINE_FORMATS = {"float": "{}", "integer": "{}i", "string": '"{}"', "boolean": "{}"}
POINTS_PER_MEASUREMENT = 250


def timestamp(random: Random, boundaries: list[int]) -> int:
    if random.random() < 0.4:
        return random.randrange(START, END)
    return random.choice(boundaries) + random.choice([0, 0, 0, -1, -1, 1, HOUR // 2, -HOUR // 2, HOUR])


def generate(random: Random, boundaries: list[int]) -> tuple[str, str]:
    """Returns the same points as line protocol, and as SQL that creates the table `points`."""
    lines, rows = [], []
    for name in MEASUREMENTS:
        series = random.sample([(host, site) for host in TAGS["host"] for site in TAGS["site"]], 6)
        counters = dict.fromkeys(series, 0)
        times = sorted({timestamp(random, boundaries) for _ in range(POINTS_PER_MEASUREMENT)})
        for time, quarters in zip(times, random.sample(range(-100, 400), len(times)), strict=True):
            # One series ends early, one starts late, and one is sparse.
            early = time < START + 200 * DAY
            key = random.choices(series, [8, 8, 4, 4 * early, 4 * (not early), 1])[0]
            counter = counters[key] = random.randrange(20) + (counters[key] if random.random() < 0.85 else 0)
            values = {
                "f": quarters / 4, "i": random.randint(-3, 9), "c": counter, "d": counter / 4,
                "k": len(name), "s": random.choice(STRINGS), "b": random.random() < 0.5,
            }
            present = [field for field in FIELDS if random.random() < 0.65] or ["f"]
            tags = "".join(f",{tag}={value}" for tag, value in zip(TAGS, key, strict=True) if value)
            fields = ",".join(f"{f}={LINE_FORMATS[FIELDS[f]].format(values[f])}" for f in present)
            lines.append(f"{name}{tags} {fields} {time}")
            cells = [str(values[field]) if field in present else "null" for field in FIELDS]
            rows.append(",".join([name, *key, str(time), *cells]))
    types = {"m": "VARCHAR", **dict.fromkeys(TAGS, "VARCHAR"), "t": "BIGINT"}
    types |= {field: SQL_TYPES[kind] for field, kind in FIELDS.items()}
    columns = ", ".join(f"nullif(r[{n}], 'null')::{types[name]} AS {name}" for n, name in enumerate(types, 1))
    source = f"SELECT split(unnest(split('{';'.join(rows)}', ';')), ',') r"
    return "\n".join(lines), f"CREATE OR REPLACE TABLE points AS SELECT {columns} FROM ({source})"
