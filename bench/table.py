"""Formats Markdown tables, and the results of the TSBS workloads."""

import json
from pathlib import Path
from typing import Any

Result = dict[str, Any]
# Results by workload, query and server.
QueryResults = dict[str, dict[str, dict[str, Result]]]

# Result key and column heading.
COLUMNS = {
    "seconds": "Seconds",
    "values_per_second": "Values/s",
    "batch_ms_p50": "Batch p50, ms",
    "batch_ms_p99": "Batch p99, ms",
    "cpu_s_per_million_values": "CPU s per million values, acknowledged",
    "cpu_s_per_million_values_settled": "CPU s per million values, settled",
    "rss_peak_mib": "Peak RSS, MiB",
    "disk_bytes_per_value": "Disk bytes per value",
    "disk_mb": "Disk MB, with Tidemark's fixed reserve",
}
QUERY_INTRO = "Each cell is the median latency in ms, with the number of timed runs in parentheses.\n"
SERVERS = {"tidemark": "Tidemark", "victoria": "VictoriaMetrics", "influxd": "influxd"}


def cell(value: float, is_miss: bool = False) -> str:
    text = f"{value:.3g}" if value < 100 else f"{value:,.0f}"
    return f"**{text}**" if is_miss else text


def row(*cells: object) -> str:
    return "| " + " | ".join(str(cell) for cell in cells) + " |\n"


def head(*cells: object) -> str:
    return row(*cells) + "|---" * len(cells) + "|\n"


def read(path: Path) -> tuple[list[Result], QueryResults]:
    """Returns the ingest results in order, and the query results by workload, query and server."""
    loads: list[Result] = []
    queries: QueryResults = {}
    for line in path.read_text("utf-8").splitlines():
        data = json.loads(line)
        if isinstance(data, dict):
            loads.append(data)
            continue
        by_query = queries.setdefault(loads[-1]["load"] if loads else "", {})
        for result in data:
            by_query.setdefault(result["query"], {})[result["server"]] = result
    return loads, queries


def short(metric: float) -> str:
    return f"{metric:.2g}" if metric < 99.5 else f"{metric:,.0f}"


def speedup_goal(query: str, influxd_ms: float) -> int:
    """Returns the target speedup over influxd."""
    named = {"double-groupby-all": 20, "max-all-hosts": 10, "mean-1-1-12": 3}
    return named.get(query, 5 if influxd_ms > 2 else 1)


def workload_title(name: str) -> str:
    kind, hosts, _, steps = name.split()
    return f"{int(hosts):,} {'series' if kind == 'Cardinality' else 'hosts'} × {int(steps):,} points"


def query_row(query: str, results: dict[str, Result]) -> str:
    ms = {server: result["p50_ms"] for server, result in results.items()}

    def speedup(rival: str, goal: int) -> str:
        if not {rival, "tidemark"} <= ms.keys():
            return "–"
        ratio = ms[rival] / ms["tidemark"]
        return cell(ratio, ratio < goal)

    times = (f"{cell(ms[it])} ({results[it]['runs']})" if it in ms else "–" for it in SERVERS)
    goal = speedup_goal(query, ms.get("influxd", 0))
    return row(f"`{query}`", *times, speedup("victoria", 1), speedup("influxd", goal), goal)


def tsbs_report(path: Path) -> str:
    loads, queries = read(path)
    text = "\n## Ingest\n\n" + head("Workload", "Server", *COLUMNS.values())
    seen: set[tuple[str, str]] = set()
    for load in loads:
        title, server = workload_title(load["load"]), SERVERS[load["server"]]
        cells = {it: cell(load[it]) for it in COLUMNS}
        if (title, server) in seen:
            # The files hold both loads.
            cells["disk_bytes_per_value"] = cell(load["disk_bytes_per_value"] / 2)
            title = "The same series again"
        seen.add((title, server))
        text += row(title, server, *cells.values())
    speedups = ("Speedup over VictoriaMetrics (goal: 1)", "Speedup over influxd", "Goal")
    for workload, by_query in queries.items():
        text += f"\n## Queries on {workload_title(workload)}\n\n{QUERY_INTRO}\n"
        text += head("Query", *SERVERS.values(), *speedups)
        text += "".join(query_row(query, results) for query, results in by_query.items())
    return text
