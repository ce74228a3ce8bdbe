"""Formats the results of the `functions` or `types` workloads with their goals, as Markdown."""

import json
from collections import defaultdict
from pathlib import Path
from statistics import geometric_mean, median

from table import cell, head, row

# Median milliseconds by query and system.
Timings = dict[str, dict[str, float]]
SYSTEMS = {"tidemark": "Tidemark", "duckdb": "DuckDB", "influxd": "influxd"}
# The speedup goal applies to queries that take influxd more than SLOW_MS.
SPEEDUP, SLOW_MS = 10, 5
MEAN_RATIO, WORST_RATIO = 0.4, 1.5
# Data set, title, maximum CPU per value relative to integers.
TYPES = [
    ("integers", "Small integers", None),
    ("telegraf", "Telegraf's mixture", 1.5),
    ("floats", "17-digit floats", 2),
]


def read_timings(path: Path) -> Timings:
    samples: defaultdict[str, defaultdict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for line in path.read_bytes().splitlines():
        for result in json.loads(line):
            samples[result["query"]][result["server"]].append(result["p50_ms"])
    return {query: {name: median(ms) for name, ms in runs.items()} for query, runs in samples.items()}


def ratios(timings: Timings, numerator: str, denominator: str) -> dict[str, float]:
    """Returns the ratio of two systems' times, for each query that both ran."""
    both = {numerator, denominator}
    return {query: ms[numerator] / ms[denominator] for query, ms in timings.items() if both <= ms.keys()}


def query_table(timings: Timings) -> str:
    relative, speedups = ratios(timings, "tidemark", "duckdb"), ratios(timings, "influxd", "tidemark")
    systems = [name for name in SYSTEMS if any(name in ms for ms in timings.values())]
    titles = [*(SYSTEMS[name] for name in systems), f"Ratio to DuckDB (goal: {WORST_RATIO})"]
    text = head("Query, ms", *titles, *(["Speedup over influxd", "Goal"] if speedups else []))
    for query, ms in timings.items():
        goal = SPEEDUP if ms.get("influxd", 0) > SLOW_MS else 1
        text += row(
            f"`{query}`",
            *(cell(ms[name]) if name in ms else "–" for name in systems),
            cell(relative[query], relative[query] > WORST_RATIO) if query in relative else "–",
            *((cell(speedups[query], speedups[query] < goal), goal) if speedups else ()),
        )
    return text


def miss_count(title: str, misses: list[bool]) -> str:
    return row(title, 0, f"{cell(sum(misses), any(misses))} of {len(misses)}")


def summary_table(title: str, timings: Timings) -> str:
    text = ""
    if relative := ratios(timings, "tidemark", "duckdb"):
        mean, worst = geometric_mean(relative.values()), max(relative.values())
        text += row("Time relative to DuckDB, geometric mean", MEAN_RATIO, cell(mean, mean > MEAN_RATIO))
        text += row("Time relative to DuckDB, worst query", WORST_RATIO, cell(worst, worst > WORST_RATIO))
        text += miss_count("Queries above that goal", [it > WORST_RATIO for it in relative.values()])
        slower = sum(it > 1 for it in relative.values())
        text += row("Queries slower than DuckDB", "", f"{slower} of {len(relative)}")
    text += speedup_rows(timings)
    return "\n" + head(title, "Goal", "Result") + text if text else ""


def speedup_rows(timings: Timings) -> str:
    text = ""
    if speedups := ratios(timings, "influxd", "tidemark"):
        slow = [it < SPEEDUP for query, it in speedups.items() if timings[query]["influxd"] > SLOW_MS]
        text += row("Speedup over influxd, geometric mean", "", cell(geometric_mean(speedups.values())))
        text += miss_count(f"Speedups below {SPEEDUP}, where influxd takes more than {SLOW_MS} ms", slow)
        text += miss_count("Queries slower than influxd", [it < 1 for it in speedups.values()])
    return text


def functions_report(paths: list[Path]) -> str:
    """Returns the report. Each file is named functions-HOSTSxSTEPS."""
    report = ""
    for path in paths:
        hosts, steps = map(int, path.name.removeprefix("functions-").split("x"))
        title, timings = f"{hosts:,} hosts × {steps:,} points", read_timings(path)
        report += f"\n## {title}\n\n{query_table(timings)}{summary_table(title, timings)}"
    return report


def types_report(path: Path) -> str:
    results = [json.loads(line) for line in path.read_bytes().splitlines()]
    cpu = {name: median(it["settled"] for it in results if it["data"] == name) for name, _, _ in TYPES}
    text = head("Data", "Settled CPU seconds per million values", "Relative to integers", "Goal")
    for name, title, goal in TYPES:
        ratio = cpu[name] / cpu["integers"]
        text += row(title, cell(cpu[name]), cell(ratio, goal is not None and ratio > goal), goal or "")
    return f"\n{text}"
