"""Gets the right result from influxd for a query on which it loses or repeats rows.

Each rule covers rows of "Lost and repeated rows" in docs/reference/compatibility.md. It checks that the bug
applies, and runs an equivalent query that avoids it. Tidemark's result must then be equal.
"""

import itertools
import re
from typing import Any

from . import Params, Select, Series, suite

# A copy of the data, to which the rules add fields and measurements.
SCRATCH = "scratch"
NAMES = (f"z{number}" for number in itertools.count())
UNPAGED = {"limit": None, "offset": None}
PERCENTILE = re.compile(r'(\w+\()?percentile\(("[^"]+"), ([\d.]+)\)')
SELECTORS = ("min(", "max(", "first(", "last(")


def ask(server: Any, query: Select | str, params: Params) -> list[Series]:
    status, body = server.query(suite.text(query), params)
    if status != 200 or "error" in body[0]["results"][0]:
        raise ValueError(f"{suite.text(query)}: {status} {body}")
    return list(body[0]["results"][0].get("series", []))


def series_key(series: Series) -> str:
    tags = sorted(pair for pair in series.get("tags", {}).items() if pair[1])
    pairs = ["=".join(suite.lp_key(text, ",= ") for text in pair) for pair in tags]
    return ",".join([suite.lp_key(series["name"], ", "), *pairs])


def interval(query: Select) -> list[str]:
    return [term for term in query["group"] if term.startswith("time(")]


def paged(result: list[Series], query: Select) -> list[Series]:
    pages = [it | {"values": it["values"][query.get("offset") :][: query.get("limit")]} for it in result]
    return [it for it in pages if it["values"]]


class Predictor:
    def __init__(self, oracle: Any, params: Params) -> None:
        self.oracle, self.params = oracle, params
        self.rules: set[str] = set()

    def ask(self, query: Select | str) -> list[Series]:
        return ask(self.oracle, query, self.params)

    def write(self, policy: str, lines: list[str]) -> None:
        status, body = self.oracle.post("/write", {"db": SCRATCH, "rp": policy}, "\n".join(lines).encode())
        assert status == 204, body

    def predict(self, query: Select) -> list[Series]:
        if isinstance(query["from"][0], dict):
            return self.over_stored_subquery(query, query["from"][0])
        if query.get("limit") and re.fullmatch(r'(top|bottom)\("[^"]+", \d+\)', query["fields"][0]):
            self.rules.add("LIMIT of top or bottom")
            return paged(self.ask(query | UNPAGED), query)
        fields = [PERCENTILE.sub(lambda call: self.without_holes(query, call), it) for it in query["fields"]]
        if fields == query["fields"]:
            return self.ask(query)
        self.rules.add("too few points for a percentile")
        # A wildcard must not match the added fields.
        text = suite.text(query | {"fields": fields}).replace("(*)", "(/^[^z]/)")
        return ask(self.oracle, text.replace(suite.DB, SCRATCH), self.params | {"db": SCRATCH})

    def without_holes(self, query: Select, call: re.Match[str]) -> str:
        """Returns the call for a copy of its field that lacks the windows with too few points."""
        outer, field, rank = call.groups("")
        where = query["where"]
        if outer not in ("", "cumulative_sum("):
            bound, sign = ("time <", "+") if query.get("order") == "DESC" else ("time >", "-")
            every = re.split("[(,)]", interval(query)[0])[1]
            where = [f"{term} {sign} {every}" if term.startswith(bound) else term for term in where]
        base = {"from": query["from"], "where": where, "group": query["group"], "tz": query.get("tz")}
        counts = self.ask(base | {"fields": [f"count({field})"], "fill": "none"})
        if len({int(row[1]) * float(rank) >= 50 for it in counts for row in it["values"]}) < 2:
            return call[0]
        name, suffix = next(NAMES), "i" * (suite.Data.FIELDS[field.strip('"')] == "i")
        for source in query["from"]:
            lines = []
            for series in self.ask(base | {"fields": [field], "from": [source], "group": ["*"]}):
                tags = series.get("tags", {})
                windows = next(
                    it["values"]
                    for it in counts
                    if it["name"] == series["name"]
                    and all(tags.get(tag, "") == value for tag, value in it.get("tags", {}).items())
                )
                for time, value in series["values"]:
                    count = [count for start, count in windows if int(start) <= int(time)][-1]
                    if int(count) * float(rank) >= 50:
                        lines.append(f"{series_key(series)} {name}={value}{suffix} {time}")
            self.write([*re.findall(r"rp\d", source), self.params.get("rp", "rp0")][0], lines)
        return f"{outer}percentile({name}, {rank})"

    def time_range(self, query: Select) -> tuple[int, int]:
        """Returns the start and the exclusive end, as influxd reads them in the query's time zone."""
        bounds = [0, 2**62]
        self.write("whole", [f"probe v=1 {bounds[1]}"])
        for term in query["where"]:
            if term.startswith("time "):
                after = term.replace("<=", ">").replace("<", ">=")
                probe = {"fields": ["count(v)"], "from": [f"{SCRATCH}.whole.probe"], "tz": query.get("tz")}
                bounds["<" in term] = int(self.ask(probe | {"where": [after]})[0]["values"][0][0])
        return bounds[0], bounds[1]

    def over_stored_subquery(self, outer: Select, inner: Select) -> list[Series]:
        """Stores the result of an aggregate, which has one row per series and time, and queries that."""
        if not re.match(r"\w+\(", inner["fields"][0]):
            return self.ask(outer)
        field, (start, end) = outer["fields"][0], self.time_range(outer)
        windows = interval(inner) or interval(outer)
        fill = "none" if inner.get("fill") in (None, "null") else inner["fill"]
        alone: Select = inner | {
            "where": [*inner["where"], f"time >= {start}", f"time < {end}"],
            "group": list(dict.fromkeys(windows + inner["group"])),
            "fill": fill,
        }
        rows = self.ask(alone)
        if not rows:
            return self.ask(outer)
        tags = [suite.ident(tag) for tag in rows[0].get("tags", {})]
        first = min(start, *(int(it["values"][0][0]) for it in rows))
        is_transformed = field.startswith(tuple(suite.Gen.TRANS))
        applies = {
            "fill or LIMIT in a regrouped subquery": len(rows) > 1 and (fill != "none" or "limit" in inner),
            "subquery window before the range": first < start,
            "transformation of selected points": len(rows) > 1 and is_transformed and not windows,
        }
        if not any(applies.values()):
            return self.ask(outer)
        self.rules.update(rule for rule in applies if applies[rule])
        stored = f"{SCRATCH}.whole.{next(NAMES)}"
        outer_tags = [term for term in outer["group"] if not term.startswith(("time(", "*", "/"))]
        self.ask(alone | {"into": stored, "group": alone["group"] + outer_tags})
        # Grouping again gives rows with equal timestamps the order that they have in a subquery.
        source = {"fields": ["last(x) AS x" if windows else "x"], "from": [stored], "group": windows + tags}
        where = [term for term in outer["where"] if not term.startswith("time ")]
        query = outer | UNPAGED | {"from": [source], "where": [*where, f"time >= {first}", f"time < {end}"]}
        result = self.ask(query)
        # Undo the effects of the earlier start: more filled windows, or another timestamp.
        if interval(outer) and outer.get("fill") != "none":
            for series, unfilled in zip(result, self.ask(query | {"fill": "none"}), strict=True):
                begin = max(int(row[0]) for row in series["values"] if int(row[0]) <= start)
                times = [row[0] for row in unfilled["values"]]
                series["values"] = [it for it in series["values"] if int(it[0]) >= begin or it[0] in times]
        elif not interval(outer) and "(" in field and not is_transformed and not field.startswith(SELECTORS):
            for series in result:
                series["values"][0][0] = suite.Num(start)
        return paged([it | {"name": rows[0]["name"]} for it in result], outer)

    def has_series_churn(self, query: Select) -> bool:
        """Returns whether the weekly shard groups of a source hold different series."""
        for source in query["from"]:
            if isinstance(source, dict):
                return self.has_series_churn(source)
            weeks = self.ask(f"SELECT count(*) FROM {source} GROUP BY time(1w, 4d), * fill(none)")
            if len({tuple(row[0] for row in it["values"]) for it in weeks}) > 1:
                return True
        return False
