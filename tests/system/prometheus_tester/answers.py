"""The queries, and their expected answers, which all come from the writer's own storage."""

import math
import re
from itertools import zip_longest

from .report import Violation, expect
from .servers import Json, Node, Prometheus

EVERYTHING = '{job="app"}[1h]'
# Shorter than the scrape interval, so that every sample and stale marker decides some step.
STEP_SECONDS = 0.1
# These must match bit for bit.
SELECTORS = (
    "reading",
    "noise",
    "idle_seconds",
    "mixed",
    r'mixed{z="C:\\"}',
    r'mixed{z="\\"}',
    r'mixed{z!="C:"}',
    r'mixed{z=~"a.b"}',
    'mixed{a="",b!=""}',
    'mixed{z=~"a b,c=d|é"}',
    '{__name__=~"gpu_.*|mixed"}',
    '{UUID="a"}',
    '{job="app",__name__!~"scrape_.*",instance!="pod-1"}',
    "never_written",
)
# The order of additions may differ, which changes the last bits.
TOLERANCE = 1e-12
EXPRESSIONS = (
    "sum(memory_bytes)",
    'sum(reading{sensor=""})',
    'count by (__name__) ({job="app"})',
    "rate(requests_total[2s])",
    "sum by (code) (increase(requests_total[3s]))",
    "memory_bytes * on (instance) group_left (version) app_info",
    "memory_bytes unless on (instance) batch_running",
    "histogram_quantile(0.6, sum by (le) (rate(latency_seconds_bucket[2s])))",
    "quantile(0.5, noise)",
    "quantile_over_time(0.9, noise[2s])",
    "count_over_time(idle_seconds[1s])",
    "max_over_time(reading[1s])",
    "changes(reading[2s])",
    "timestamp(reading)",
    "absent(batch_running)",
    'absent(up{instance="pod-0"})',
    'absent_over_time(reading{sensor=""}[1s])',
)
# A series that has only markers counts as a series, so statements that list series are not compared.
STATEMENTS = (
    "SHOW FIELD KEYS",
    "SELECT * FROM /./ GROUP BY *",
    "SELECT * FROM /^idle_/",
    "SELECT * FROM idle_seconds",
    "SELECT /./ FROM reading GROUP BY instance",
    "SELECT value FROM reading GROUP BY * SLIMIT 2 SOFFSET 1",
    "SELECT count(*) FROM /./",
    "SELECT first(*), last(*), min(*), max(*) FROM /./ GROUP BY *",
    "SELECT last(value) FROM reading GROUP BY instance",
    "SELECT * FROM reading GROUP BY * ORDER BY time DESC LIMIT 3 OFFSET 1",
    "SELECT value FROM reading WHERE value != 7 GROUP BY *",
    "SELECT difference(value) FROM requests_total GROUP BY *",
    "SELECT sum(value), mean(value) FROM memory_bytes WHERE {range} GROUP BY time(1s)",
    "SELECT last(value) FROM reading, idle_seconds WHERE {range} GROUP BY time(200ms), * fill(previous)",
    "SELECT count(value) FROM batch_running WHERE {range} GROUP BY time(200ms), instance",
)

# Labels, time and value.
Sample = tuple[list[tuple[str, str]], float, str]


def stored_tags(name: str, text: str) -> str:
    """Returns the tags that the manual describes for a label, as line protocol."""
    edited = {
        "C:\\": f"{name}=C:,__tidemark_{name}=b",
        "\\": f"__tidemark_{name}=b",
        "a\nb": f"{name}=a\\nb,__tidemark_{name}=n",
    }
    return edited.get(text) or name + "=" + re.sub("([ ,=])", r"\\\1", text)


def samples(result: list[Json]) -> list[Sample]:
    """Keeps duplicates, which a wrong order of series causes."""
    return sorted((sorted(it["metric"].items()), at, value) for it in result for at, value in it["values"])


def difference(actual: list[Sample], expected: list[Sample], is_exact: bool) -> str:
    for got, wanted in zip_longest(actual, expected):
        if got == wanted:
            continue
        may_be_close = not is_exact and got and wanted and got[:2] == wanted[:2]
        if not (may_be_close and math.isclose(float(got[2]), float(wanted[2]), rel_tol=TOLERANCE)):
            return f"{len(actual)} samples for {len(expected)}; got {got}, expected {wanted}"
    return ""


class Answers:
    def __init__(self, writer: Prometheus, start: int, end: int) -> None:
        """The writer must not have remote read yet. The times are in seconds."""
        self._start, self._end = start, end
        queries = (EVERYTHING, *SELECTORS, *EXPRESSIONS)
        self._expected = {query: self._evaluate(writer, query) for query in queries}
        empty = [query for query, answer in self._expected.items() if not answer]
        assert empty == ["never_written"], f"the targets give no answer to {empty}"

    def _evaluate(self, prometheus: Prometheus, query: str) -> list[Sample]:
        if query == EVERYTHING:
            return samples(prometheus.query(query, time=self._end))
        return samples(prometheus.query(query, start=self._start, end=self._end, step=STEP_SECONDS))

    def check_promql(self, prometheus: Prometheus) -> None:
        problems = []
        for query, expected in self._expected.items():
            is_exact = query not in EXPRESSIONS
            try:
                if problem := difference(self._evaluate(prometheus, query), expected, is_exact):
                    problems.append(f"{query}: {problem}")
            except Violation as violation:
                problems.append(str(violation))
        summary = f"{len(problems)} of {len(self._expected)} answers differ"
        expect(not problems, "\n    ".join([summary, *(problem[:400] for problem in problems)]))

    def finite_samples_as_lines(self) -> str:
        """Returns line protocol with times in milliseconds."""
        lines = []
        for labels, at, value in self._expected[EVERYTHING]:
            if math.isfinite(float(value)):
                tags = ",".join(stored_tags(name, text) for name, text in labels)
                lines.append(f"{dict(labels)['__name__']},{tags} value={float(value)!r} {round(at * 1000)}\n")
        return "".join(lines)

    def check_influxql(self, node: Node, database: str, twin: str) -> None:
        for template in STATEMENTS:
            statement = template.format(range=f"time >= {self._start}s AND time < {self._end}s")
            actual, expected = (node.result(statement, name).get("series", []) for name in (database, twin))
            for got, wanted in zip_longest(actual, expected):
                expect(got == wanted, f"{statement}: got {str(got)[:300]}, expected {str(wanted)[:300]}")
