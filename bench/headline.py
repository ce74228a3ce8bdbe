"""Writes the README's figures from the reports in bench/results, which are their only source."""

import argparse
import sys
from pathlib import Path

from table import row, short

RESULTS = Path(__file__).resolve().parent / "results"
README = RESULTS.parent.parent / "README.md"
BEGIN, END = "<!-- bench/headline.py writes what follows -->\n", "<!-- to here -->\n"
LOAD = "4,000 hosts × 360 points"
# Each of these maps a name in a report to its title in the README.
SERVERS = {"Tidemark": "Tidemark", "VictoriaMetrics": "VictoriaMetrics", "influxd": "InfluxDB"}
INGEST = {
    "CPU s per million values, settled": (
        "Ingest from 4,000 hosts: CPU seconds per million values, including compaction"
    ),
    "Peak RSS, MiB": "The same load: peak memory, MiB",
    "Disk bytes per value": "The same load: bytes on disk per value, without Tidemark's fixed reserve",
}
SYSTEMS = {"Tidemark": "Tidemark", "DuckDB": "DuckDB", "influxd": "InfluxDB"}
QUERIES = {
    "fill-null": "Graph one host",
    "count-sum-mean": "Aggregate one field of all hosts",
    "last-point": "Last point of every host",
}
SUMMARY = {
    "Speedup over influxd, geometric mean": "Speedup over InfluxDB, geometric mean",
    "Time relative to DuckDB, geometric mean": "Time relative to DuckDB, geometric mean",
    "Queries slower than DuckDB": "Queries slower than DuckDB",
    "Queries slower than influxd": "Queries slower than InfluxDB",
}


def find_row(report: str, section: str, *key: str) -> dict[str, str]:
    """Returns the cells, by column heading, of the section's first table row that starts with `key`."""
    text = (RESULTS / report).read_text("utf-8").partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    for block in text.strip().split("\n\n"):
        rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in block.splitlines()]
        for cells in rows:
            if tuple(cells[: len(key)]) == key:
                return dict(zip(rows[0], cells, strict=True))
    sys.exit(f"{RESULTS / report} has no row {key} under {section!r}")


def figures() -> str:
    text = row("Lower is better", *SERVERS.values()) + "|---|--:|--:|--:|\n"
    loads = [find_row("compare.md", "Ingest", LOAD, server) for server in SERVERS]
    for column, title in INGEST.items():
        text += row(title, *(short(float(load[column].replace(",", ""))) for load in loads))
    text += "\n" + row("Live data, median ms", *SYSTEMS.values()) + "|---|--:|--:|--:|\n"
    for query, title in QUERIES.items():
        latencies = find_row("states.md", "Live data", f"`{query}`")
        text += row(title, *(short(float(latencies[name].replace(",", ""))) for name in SYSTEMS))
    text += "\n" + row("Live data, every InfluxQL function", "Result") + "|---|--:|\n"
    for name, title in SUMMARY.items():
        text += row(title, find_row("states.md", "Live data", name)["Result"].replace("**", ""))
    return text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only fail if the figures are stale")
    options = parser.parse_args()
    before, rest = README.read_text("utf-8").split(BEGIN)
    current, after = rest.split(END)
    if not options.check:
        README.write_text(before + BEGIN + figures() + END + after, "utf-8")
    elif current != figures():
        sys.exit("the figures in README.md are stale: run python3 bench/headline.py")


if __name__ == "__main__":
    main()
