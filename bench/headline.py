"""Writes the README's figures from the reports in bench/results, which are their only source."""

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path

from table import row, short
from traffic import COSTS

RESULTS = Path(__file__).resolve().parent / "results"
README = RESULTS.parent.parent / "README.md"
BEGIN, END = "<!-- bench/headline.py writes what follows -->\n", "<!-- to here -->\n"
TRAFFIC_BEGIN = "<!-- bench/headline.py writes the traffic table -->\n"
# A report's line that names the version starts with this.
VERSION_NOTE = "VictoriaMetrics is version "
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


def table_rows(report: str, section: str) -> Iterator[dict[str, str]]:
    """Yields the cells, by column heading, of each row of the section's tables."""
    text = (RESULTS / report).read_text("utf-8").partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    for block in text.strip().split("\n\n"):
        lines = (line for line in block.splitlines() if line.startswith("|"))
        rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]
        yield from (dict(zip(rows[0], cells, strict=True)) for cells in rows[2:])


def find_row(report: str, section: str, *key: str) -> dict[str, str]:
    """Returns the section's first table row that starts with `key`."""
    for cells in table_rows(report, section):
        if tuple(cells.values())[: len(key)] == key:
            return cells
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


def traffic_figures() -> str:
    """Returns the table of all measured workloads and servers, or nothing if there are no results."""

    def figure(text: str) -> str:
        number = short(float(text.strip("*").replace(",", "")))
        return f"**{number}**" if text.startswith("*") else number

    text = "".join(
        row(load["Workload"], SERVERS[load["Server"]], *(figure(load[it]) for it in COSTS.values()))
        for load in table_rows("traffic.md", "Costs")
    )
    if not text:
        return ""
    text = row("Lower is better", "Server", *COSTS.values()) + "|---|---|" + "--:|" * len(COSTS) + "\n" + text
    lines = (RESULTS / "traffic.md").read_text("utf-8").splitlines()
    return text + "".join(f"\nIn this table, {line}\n" for line in lines if line.startswith(VERSION_NOTE))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only fail if the figures are stale")
    options = parser.parse_args()
    current = renewed = README.read_text("utf-8")
    for begin, text in ((BEGIN, figures()), (TRAFFIC_BEGIN, traffic_figures())):
        before, rest = renewed.split(begin)
        _, after = rest.split(END, 1)
        renewed = before + begin + text + END + after
    if not options.check:
        README.write_text(renewed, "utf-8")
    elif current != renewed:
        sys.exit("the figures in README.md are stale: run python3 bench/headline.py")


if __name__ == "__main__":
    main()
