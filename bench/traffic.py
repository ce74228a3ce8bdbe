"""Formats the results of the `traffic` workloads as Markdown."""

from pathlib import Path

from table import SERVERS, Result, cell, head, read, row

WORKLOADS = {
    "Prometheus": "Prometheus remote write",
    "Telegraf": "Telegraf fleet",
    "Iot": "IoT devices",
    "Logs": "Logs",
}
# Result key and column heading. Seconds per million values are microseconds per sample.
COSTS = {
    "cpu_s_per_million_values_steady": "Steady CPU, µs",
    "cpu_s_per_million_values_settled": "Total CPU, µs",
    "rss_peak_mib": "Peak memory, MiB",
    "written_bytes_per_value": "Bytes written",
    "disk_bytes_per_value": "Bytes stored",
}
DETAILS = {"wal_bytes_per_value": "Of these, in the WAL", "seconds": "Seconds to send", "retries": "Retries"}
COSTS_INTRO = "CPU and bytes are per sample. Tidemark's goal is to need no more than any other server.\n"


def cost_row(load: Result, loads: list[Result]) -> str:
    def is_loss(key: str) -> bool:
        lowest = min(other[key] for other in loads if other["load"] == load["load"])
        return load["server"] == "tidemark" and bool(load[key] > lowest)

    costs = (cell(load[key], is_loss(key)) for key in COSTS)
    return row(WORKLOADS[load["load"]], SERVERS[load["server"]], *costs, *(cell(load[key]) for key in DETAILS))


def size_row(load: Result) -> str:
    counts = (f"{load[key]:,}" for key in ("cycles", "values", "connections", "requests"))
    sources = f"{load['sources']:,} {load['source_name']}"
    return row(WORKLOADS[load["load"]], sources, *counts, cell(load["request_bytes"] / load["requests"]))


def traffic_report(path: Path) -> str:
    loads, _ = read(path)
    text = f"\n## Costs\n\n{COSTS_INTRO}\n" + head("Workload", "Server", *COSTS.values(), *DETAILS.values())
    text += "".join(cost_row(load, loads) for load in loads)
    text += "\n## Sizes\n\n"
    text += head("Workload", "Sources", "Cycles", "Samples", "Connections", "Requests", "Bytes per request")
    return text + "".join(dict.fromkeys(map(size_row, loads)))
