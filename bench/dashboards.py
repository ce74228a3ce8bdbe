"""Formats the results of the dashboards as Markdown. As a script, checks that the servers' results agree."""

import json
import sys
from pathlib import Path
from statistics import geometric_mean

from table import SERVERS, QueryResults, Result, cell, head, row
from traffic import WORKLOADS

TITLES = WORKLOADS | {"Graphite": "Graphite paths"}
RUNS = {"first_cpu_ms": "First run", "repeat_cpu_ms": "Repeat"}
INTRO = """
Times are the server's CPU milliseconds. A ratio is Tidemark's time over the other server's, and its goal is
at most 1. The summary has the geometric means of the ratios.
"""


def read(path: Path) -> QueryResults:
    loads: QueryResults = {}
    for line in path.read_text("utf-8").splitlines():
        for result in json.loads(line):
            loads.setdefault(result["load"], {}).setdefault(result["query"], {})[result["server"]] = result
    return loads


def ratio_cell(queries: list[dict[str, Result]], rival: str, run: str) -> str:
    ratio = geometric_mean(results["tidemark"][run] / results[rival][run] for results in queries)
    return cell(ratio, ratio > 1)


def dashboards_report(path: Path) -> str:
    summary, sections = "", ""
    for load, by_query in read(path).items():
        queries = list(by_query.values())
        servers = [it for it in SERVERS if it in queries[0]]
        rivals = servers[1:] if "tidemark" in servers else []
        for rival in rivals:
            summary += row(TITLES[load], SERVERS[rival], *(ratio_cell(queries, rival, run) for run in RUNS))
        columns = [SERVERS[it] for it in servers] + ["ratio"] * len(rivals)
        headings = (f"{title}: {column}" for title in RUNS.values() for column in columns)
        sections += f"\n## {TITLES[load]}\n\n" + head("Query", "Series or names", *headings)
        for query, results in by_query.items():
            cells: list[str] = []
            for run in RUNS:
                cells += (cell(results[it][run]) for it in servers)
                cells += (ratio_cell([results], it, run) for it in rivals)
            sections += row(query, cell(results[servers[0]]["size"]), *cells)
    if summary:
        summary = "\n## Summary\n\n" + head("Dashboard", "Compared with", *RUNS.values()) + summary
    return INTRO + summary + sections


def main() -> None:
    differences = []
    for load, by_query in read(Path(sys.argv[1])).items():
        for query, results in by_query.items():
            sizes = {server: result["size"] for server, result in results.items()}
            if len(set(sizes.values())) > 1:
                differences.append(f"{TITLES[load]}, {query}: the sizes of the results differ: {sizes}")
    sys.exit("\n".join(differences) or 0)


if __name__ == "__main__":
    main()
