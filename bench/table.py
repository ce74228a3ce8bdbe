"""Converts the JSON lines of a comparison run to Markdown.

`table.py LINES` prints all results. `table.py LINES README` also writes the results that have a goal into
README, between the BEGIN and END markers.
"""

import datetime
import json
import os
import platform
import re
import subprocess
import sys

COLUMNS = [
    "seconds", "values_per_second", "batch_ms_p50", "batch_ms_p99", "cpu_s_per_million_values",
    "cpu_s_per_million_values_settled", "rss_peak_mib", "disk_bytes_per_value", "points_counted", "errors",
]
ACKNOWLEDGED, SETTLED = "cpu_s_per_million_values", "cpu_s_per_million_values_settled"
# Title, workload name, index among a server's runs of that workload, result key, goal.
LOADS = [
    ("100 hosts × 1 day, settled", "CpuOnly 100 x 8640", 0, SETTLED, 0.10),
    ("4,000 hosts × 50 minutes, settled", "CpuOnly 4000 x 300", 0, SETTLED, 0.12),
    ("a million series × 5 points, settled", "Cardinality 1000000 x 5", 0, SETTLED, 1.5),
    ("the same series again, acknowledged", "Cardinality 1000000 x 5", 1, ACKNOWLEDGED, 0.4),
    ("the same series again, settled", "Cardinality 1000000 x 5", 1, SETTLED, 1.0),
]
SERVERS = {"tidemark": "Tidemark", "victoria": "VictoriaMetrics", "influxd": "influxd"}
BEGIN, END = "<!-- scripts/compare writes what follows -->\n", "<!-- to here -->\n"


def machine():
    processor = dict(re.findall(r"(.*?)\s*: (.*)", open("/proc/cpuinfo", encoding="utf-8").read()))
    meminfo = open("/proc/meminfo", encoding="utf-8").read()
    memory = int(re.search(r"MemTotal:\s*(\d+)", meminfo).group(1)) / 2**20
    git = subprocess.run(["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=False)
    commit = git.stdout.strip()
    return (
        f"{processor.get('model name')} "
        f"(family {processor.get('cpu family')}, model {processor.get('model')}), "
        f"{os.cpu_count()} processors, {memory:.0f} GiB, "
        f"Linux {platform.release()}; {datetime.date.today()}, commit {commit}."
    )


def row(*cells):
    return "| " + " | ".join(str(cell) for cell in cells) + " |\n"


def head(*cells):
    return row(*cells) + "|---" * len(cells) + "|\n"


def read(path):
    """Returns the ingest results in order, and the query results by workload, query and server."""
    loads, queries = [], {}
    for line in open(path, encoding="utf-8"):
        data = json.loads(line)
        if isinstance(data, dict):
            loads.append(data)
            continue
        by_query = queries.setdefault(loads[-1]["load"] if loads else "", {})
        for found in data:
            by_query.setdefault(found["query"], {})[found["server"]] = found
    return loads, queries


def full_report(loads, queries):
    text = f"# Side by side on one machine\n\n{machine()}\n"
    if loads:
        text += "\n" + head("load", "server", *(name.replace("_", " ") for name in COLUMNS))
        for load in loads:
            text += row(load["load"], load["server"], *(load.get(name, "") for name in COLUMNS))
    for load, by_query in queries.items():
        servers = list(dict.fromkeys(server for found in by_query.values() for server in found))
        text += f"\nQueries, {load}: p50 / p99 ms (server CPU ms)\n\n" + head("query", *servers)
        for query, found in by_query.items():
            cells = (found.get(server) for server in servers)
            cells = (f"{c['p50_ms']} / {c['p99_ms']} ({c['server_cpu_ms']})" if c else "–" for c in cells)
            text += row(query, *cells)
    return text


def short(metric):
    return f"{metric:.2g}" if metric < 100 else f"{metric:,.0f}"


def speedup_goal(query, influxd_ms):
    """Returns the target speedup over influxd."""
    named = {"double-groupby-all": 20, "max-all-hosts": 10, "mean-1-1-12": 3}
    return named.get(query, 5 if influxd_ms > 2 else "–")


def with_goals(loads, queries):
    text = machine() + "\n\n" + head("CPU seconds per million values", "goal", *SERVERS.values())
    for title, name, which, metric, goal in LOADS:
        runs = {
            server: [load for load in loads if (load["load"], load["server"]) == (name, server)]
            for server in SERVERS
        }
        text += row(title, goal, *(short(runs[server][which][metric]) for server in SERVERS))
    for load, by_query in queries.items():
        hosts = f"{int(load.split()[1]):,}"
        text += "\n" + head(
            f"query, {hosts} hosts, p50 ms", "target speedup over influxd", "measured", *SERVERS.values()
        )
        for query, found in by_query.items():
            ms = {server: found[server]["p50_ms"] if server in found else None for server in SERVERS}
            text += row(
                f"`{query}`", speedup_goal(query, ms["influxd"]), short(ms["influxd"] / ms["tidemark"]),
                *(short(value) if value else "–" for value in ms.values()),
            )
    return text


def main():
    loads, queries = read(sys.argv[1])
    print(full_report(loads, queries), end="")
    if len(sys.argv) > 2:
        page = open(sys.argv[2], encoding="utf-8").read()
        before, rest = page.split(BEGIN)
        after = rest.split(END)[1]
        with open(sys.argv[2], "w", encoding="utf-8") as file:
            file.write(before + BEGIN + with_goals(loads, queries) + END + after)


main()
