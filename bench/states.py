"""Formats the results of the workloads that model a production server, as Markdown."""

from collections import defaultdict
from pathlib import Path
from statistics import geometric_mean, median

from goals import SYSTEMS, Timings, ratios, read_timings, speedup_rows
from table import cell, head, row

LIVE_MEAN_RATIO, LAST_POINT_RATIO, SCHEMA_RATIO = 1.2, 0.3, 2
COLD_READS, COLD_BYTES_RATIO = 500, 1.2


def query_table(timings: Timings, reference: str, goals: dict[str, float]) -> str:
    """Lists each query's times, and the ratio of Tidemark's to the reference system's."""
    systems = [name for name in SYSTEMS if any(name in ms for ms in timings.values())]
    relative = ratios(timings, "tidemark", reference)
    text = head("Query, ms", *(SYSTEMS[name] for name in systems), f"Ratio to {SYSTEMS[reference]}")
    for query, ms in timings.items():
        ratio = relative.get(query)
        shown = "–" if ratio is None else cell(ratio, ratio > goals.get(query, ratio))
        goal = f" (goal: {goals[query]})" if query in goals else ""
        text += row(f"`{query}`", *(cell(ms[name]) if name in ms else "–" for name in systems), shown + goal)
    return text


def live_tables(timings: Timings) -> str:
    text = head("Summary", "Goal", "Result")
    if relative := ratios(timings, "tidemark", "duckdb").values():
        mean = geometric_mean(relative)
        result = cell(mean, mean > LIVE_MEAN_RATIO)
        text += row("Time relative to DuckDB, geometric mean", LIVE_MEAN_RATIO, result)
        text += row("Queries slower than DuckDB", "", f"{sum(it > 1 for it in relative)} of {len(relative)}")
    text += speedup_rows(timings)
    return f"{text}\n{query_table(timings, 'duckdb', {})}"


def many_table(timings: Timings) -> str:
    return query_table(timings, "duckdb", {"last-point": LAST_POINT_RATIO})


def history_table(timings: Timings) -> str:
    return query_table(timings, "influxd", dict.fromkeys(timings, SCHEMA_RATIO))


def cold_table(figures: dict[str, float]) -> str:
    files, cache = figures["file-bytes"], figures["cache-bytes"]
    text = f"The files have {files / 1e6:.0f} MB, and the block cache {cache / 1e6:.0f} MB.\n\n"
    text += head("Scan", f"Reads (goal: {COLD_READS})", f"Bytes over the files' (goal: {COLD_BYTES_RATIO})")
    for name in ("first", "second"):
        reads, ratio = figures[f"{name}-reads"], figures[f"{name}-bytes"] / files
        text += row(name.capitalize(), cell(reads, reads > COLD_READS), cell(ratio, ratio > COLD_BYTES_RATIO))
    return text


def read_figures(path: Path) -> dict[str, float]:
    """Returns the median of each name's values. A line has a name and a value."""
    samples: defaultdict[str, list[float]] = defaultdict(list)
    for name, value in map(str.split, path.read_text("utf-8").splitlines() if path.exists() else []):
        samples[name].append(float(value))
    return {name: median(values) for name, values in samples.items()}


def states_report(directory: Path) -> str:
    text = ""
    for name, title, tables in [
        ("live", "Live data", live_tables),
        ("jittered", "Live data with jittered timestamps", live_tables),
        ("history", "Schema statements on a long history", history_table),
        ("many", "Many hosts", many_table),
    ]:
        if (directory / name).exists():
            text += f"\n## {title}\n\n{tables(read_timings(directory / name))}"
    figures = read_figures(directory / "figures")
    if "file-bytes" in figures:
        text += f"\n## Cold scan of many hosts\n\n{cold_table(figures)}"
    if servers := [name for name in SYSTEMS if f"request-{name}" in figures]:
        text += "\n## One-line requests\n\n" + head("Server", "CPU µs per request")
        text += "".join(row(SYSTEMS[name], cell(figures[f"request-{name}"])) for name in servers)
    return text
