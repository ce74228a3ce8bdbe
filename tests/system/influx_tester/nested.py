"""Generates what the suite does not: tag conditions on subqueries, fill() and LIMIT inside subqueries, and
top() or bottom() with tags and INTO."""

from random import Random

from . import Select

START, STEP, ROWS = 946684800, 10, 90  # s
RANGE = [f"time >= {START}s", f"time < {START + STEP * ROWS}s"]
FILLS = [None, "none", "0", "7", "previous", "linear", "null"]
CALLS = ["mean", "max", "min", "sum", "count", "first", "last"]
CONDITIONS = [
    "host = 'a'", "host != 'b'", "host =~ /a|c/", "host !~ /^(a|b)$/", "dc = 'x'", "dc = ''", "dc != ''",
    "dc != 'y'", "nothing = ''", "nothing != ''", "x > 3", "x <= 10",
]


def lines(random: Random) -> str:
    """Returns line protocol with distinct timestamps, because InfluxDB orders ties nondeterministically."""
    series = [f"host={host}{dc}" for host in "abc" for dc in [",dc=x", ",dc=y", ""]]
    out = []
    for at, tags in enumerate(random.sample(series, 6)):
        for row in range(ROWS):
            if random.random() < 0.6:
                other = f",w={random.randint(0, 400) / 8}" * (random.random() < 0.7)
                out.append(f"m,{tags} v={random.randint(-50, 50)}i{other} {START + row * STEP + at}000000000")
    return "\n".join(out)


def grouped(random: Random, field: str, source: str | Select, intervals: list[str]) -> Select:
    every = random.choice(intervals)
    group = random.sample(["host", "dc"], random.randint(0, 2)) + [f"time({every})"] * bool(every)
    random.shuffle(group)
    return {"fields": [field], "from": [source], "where": RANGE, "group": group}


def aggregate(random: Random, intervals: list[str]) -> Select:
    return grouped(random, f"{random.choice(CALLS)}({random.choice('vw')}) AS x", "m", intervals)


def subquery_with_condition(random: Random) -> Select:
    raw = {"fields": [f"{random.choice('vw')} AS x"], "from": ["m"], "where": RANGE, "group": []}
    field = random.choice(["mean(x)", "sum(x)", "count(x)", "max(x)", "x"])
    outer = grouped(random, field, random.choice([raw, aggregate(random, ["", "1m"])]), [""])
    shape = random.choice(["{}", "{} AND {}", "({} OR {})", "({} OR {}) AND {}"])
    return outer | {"where": [shape.format(*random.choices(CONDITIONS, k=3))]}


def subquery_with_fills(random: Random) -> Select:
    inner = aggregate(random, ["30s", "1m", "2m"]) | {"fill": random.choice(FILLS)}
    if random.random() < 0.2:
        inner |= {"limit": random.randint(1, 9), "offset": random.randint(0, 2)}
    outer = grouped(random, f"{random.choice(['sum', 'count', 'max', 'min'])}(x)", inner, ["1m", "2m", "5m"])
    return outer | {"fill": random.choice(FILLS)}


def points_into(random: Random) -> Select:
    tags = ", ".join(random.sample(["host", "dc"], random.randint(1, 2)))
    call = f"{random.choice(['top', 'bottom'])}({random.choice('vw')}, {tags}, {random.randint(1, 4)})"
    return grouped(random, call, "m", ["", "5m"]) | {"into": "kept"}


def query(random: Random) -> Select:
    return random.choice([subquery_with_condition, subquery_with_fills, points_into])(random)
