"""Runs the suite's comparison, and accepts only differences that docs/reference/compatibility.md lists.

No rule skips a comparison. It corrects influxd's result, and the whole result is then compared again.
"""

import os
import re
import sys
from collections import Counter
from decimal import Decimal
from random import Random
from typing import Any

from . import Params, Select, Series, nested, suite
from .predict import SCRATCH, Predictor, ask, series_key

NESTED_QUERIES = 120
# InfluxDB computes a mean from the means of the series. This is a relative error of about 1e-13.
MEAN_ULPS = 512
# A sum of inexact values can cancel, so its last bits are those of terms up to about 1,000.
CANCELED_SUM = re.compile(r"SELECT (sum|mean)\(.* FROM \(SELECT (mean\(|.*fill\(linear\).*\) WHERE)")
CANCELED_SUM_ERROR = 1e-12
PLAIN = {"db": suite.DB, "epoch": "ns"}
accepted: Counter[str] = Counter()


def series_of(body: list[Any]) -> list[Series]:
    results = [result for chunk in body if isinstance(chunk, dict) for result in chunk.get("results", [])]
    return [series for result in results for series in result.get("series", [])]


def identity(series: Series) -> tuple[str, object]:
    return series.get("name", ""), series.get("tags")


def first_column(server: Any, query: str) -> list[str]:
    return [row[0] for series in ask(server, query, PLAIN) for row in series.get("values", [])]


def rounded_like(expected: Any, actual: Any) -> Any:
    if isinstance(expected, dict) and isinstance(actual, dict):
        return {key: rounded_like(value, actual.get(key)) for key, value in expected.items()}
    if isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        return [rounded_like(*pair) for pair in zip(expected, actual, strict=True)]
    if isinstance(expected, suite.Num) and isinstance(actual, suite.Num):
        return actual if abs(Decimal(expected) - Decimal(actual)) < CANCELED_SUM_ERROR else expected
    return expected


class Run(suite.Run):  # type: ignore[misc]
    """One seed. `a` is influxd and `b` is Tidemark."""

    def run(self) -> None:
        self.keys: set[str] = set()
        self.a.query(f"DROP DATABASE {SCRATCH}; CREATE DATABASE {SCRATCH} WITH NAME rp0")
        for policy, duration in [("rp1", "1w"), ("whole", "2000w")]:
            options = f"DURATION INF REPLICATION 1 SHARD DURATION {duration}"
            ask(self.a, f"CREATE RETENTION POLICY {policy} ON {SCRATCH} {options}", {})
        for policy, lines in self.data.lines.items():
            Predictor(self.a, PLAIN).write(policy, [line for _, line in lines])
        super().run()
        random = Random(self.seed)
        self.data.batches = [("rp0", nested.lines(random))]
        self.load()
        for _ in range(NESTED_QUERIES):
            query = nested.query(random)
            self.check(query, PLAIN)
            if "into" in query:
                self.check("SELECT * FROM kept GROUP BY *", PLAIN)
                self.check("DROP MEASUREMENT kept", PLAIN)

    def differs(self, query: Select | str, params: Params) -> str | None:
        text = suite.text(query)
        expected, actual = (list(server.query(text, params)) for server in (self.a, self.b))
        if os.environ.get("DOWN") and "add ::tag if it is a tag" in str(actual):
            accepted.update(["a delete needs ::tag while a node is down"])
            actual = list(self.b.query(re.sub(r'" (?=[!=][=~]? )', '"::tag ', text), params))
        if re.fullmatch(r'SELECT ("[^"]+") FROM .* ORDER BY \1', text):
            return self.sorted_differs(text)
        self.correct(query, series_of(expected[1]), series_of(actual[1]))
        why = self.compare(text, expected, actual)
        if not why or isinstance(query, str) or "into" in query or actual[0] != 200:
            return why
        try:
            return self.prediction_differs(query, PLAIN | {"rp": params.get("rp", "rp0")}, why)
        except ValueError as error:
            return f"{why}; {error}"

    def compare(self, text: str, expected: object, actual: object) -> str | None:
        if CANCELED_SUM.match(text):
            expected = rounded_like(expected, actual)
        why: str | None = suite.diff(expected, actual, max(self.opt.ulp, MEAN_ULPS * ("mean(" in text)))
        return why

    def correct(self, query: Select | str, expected: list[Series], actual: list[Series]) -> None:
        text = suite.text(query)
        for at, (series, ours) in enumerate(zip(expected, actual, strict=False)):
            rows = list(zip(series.get("values", []), ours.get("values", []), strict=False))
            # InfluxDB 1.8 does not mark a complete series as partial, and counts a series once.
            if identity(series) not in map(identity, expected[at + 1 : at + 2]) and "partial" not in ours:
                series.pop("partial", None)
            if text.startswith("SHOW SERIES EXACT CARDINALITY"):
                keys = first_column(self.a, f"SHOW SERIES FROM {suite.ident(series['name'])}")
                series["values"] = [[suite.Num(len(keys))]]
            if text.startswith("SHOW RETENTION POLICIES"):
                for row, _ in rows:
                    row[3] = suite.Num(os.environ.get("COPIES") or 1)
            if self.opt.ties and isinstance(query, dict):
                for row, our_row in rows:
                    if row != our_row and self.are_tied(query, row[1:], our_row[1:]):
                        row[2:] = our_row[2:]

    def are_tied(self, query: Select, expected: list[Any], actual: list[Any]) -> bool:
        """Returns whether two rows of a selector with other fields are points with one time and value."""
        call = re.fullmatch(r'(?:min|max|first|last)\(("[^"]+")\)', query["fields"][0])
        if not call or expected[0] != actual[0] or any("(" in it for it in query["fields"][1:]):
            return False
        raw = {"fields": [call[1], *query["fields"][1:]], "from": query["from"]}
        points = [row for series in ask(self.a, raw, PLAIN) for row in series["values"]]
        # A fill may have replaced the nulls.
        times = [
            {it[0] for it in points if all(a in (b, None) for a, b in zip(it[1:], row, strict=True))}
            for row in (expected, actual)
        ]
        return bool(times[0] & times[1])

    def sorted_differs(self, text: str) -> str | None:
        """Checks ORDER BY a field, which InfluxDB rejects."""
        expected = ask(self.a, text.partition(" ORDER BY ")[0], PLAIN)
        for series in expected:
            series["values"].sort(key=lambda row: float(row[1]))
        return self.compare(text, expected, ask(self.b, text, PLAIN))

    def prediction_differs(self, query: Select, params: Params, why: str) -> str | None:
        predictor, text = Predictor(self.a, params), suite.text(query)
        original, actual = predictor.ask(query), ask(self.b, query, params)
        if not self.compare(text, original, actual):
            return why
        has_churn = "slimit" in query and predictor.has_series_churn(query)
        if has_churn or ("slimit" in query and isinstance(query["from"][0], dict)):
            # The page must consist of complete series of the unpaged result.
            page = [identity(it) for it in actual + ([] if has_churn else original)]
            expected = predictor.predict(query | {"slimit": None, "soffset": None})
            expected = [it for it in expected if identity(it) in page]
            if len(actual) > query["slimit"] * len(query["from"]):
                return why
            predictor.rules.update(["SLIMIT across shard groups"] * has_churn)
        else:
            expected = predictor.predict(query)
        if not predictor.rules:
            return why
        if difference := self.compare(text, expected, actual):
            return f"after correcting for {', '.join(predictor.rules)}: {difference}"
        accepted.update(predictor.rules)
        return None

    def state(self, mutated: bool = False) -> str | None:
        why: str | None = None if mutated else super().state()
        with_points = set()
        for policy in ("rp0", "rp1"):
            query = f"SELECT * FROM {policy}./.*/ GROUP BY *"
            expected, actual = (server.query(query, PLAIN)[1] for server in (self.a, self.b))
            why = why or self.compare(query, suite.points(expected), suite.points(actual))
            with_points |= {series_key(series) for series in series_of(expected)}
        listed, ours = (first_column(server, "SHOW SERIES") for server in (self.a, self.b))
        self.keys |= set(listed)
        # InfluxDB still lists a deleted series whose key is a prefix of another key.
        empty = set(listed) - with_points
        stale = {it for it in empty if any(key.startswith(it) for key in self.keys - {it})}
        accepted.update(["deleted series still listed"] * bool(stale))
        listed = [key for key in listed if key not in stale]
        return why or (None if listed == ours else f"SHOW SERIES: oracle {listed}, tested {ours}")


suite.Run = Run
status = suite.main()
for rule, count in accepted.most_common():
    print(f"  {count} with a listed difference: {rule}")
sys.exit(status)
