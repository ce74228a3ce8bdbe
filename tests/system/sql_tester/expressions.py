"""Generates conditions, CASE and arithmetic, in InfluxQL and SQL at once."""

from dataclasses import dataclass, replace
from random import Random

from .data import END, HUGE, PODS, SQL_TYPES, START, STRINGS, TAGS
from .model import Expr, Kind, Precision, Query
from .oracle import PARTS, part_sql

PATTERNS = ["^(a|east|ok)$", "(?i)^b", "st$", "t.", "^$", ".*"]


def date_part(part: str, zone: str) -> Expr:
    return Expr(f"date_part('{part}', time)", part_sql(part, zone), "integer")


def tag(name: str) -> Expr:
    return Expr(name, name, "string", is_tag=True)


def group_tag(query: Query, name: str) -> Expr:
    """Returns a GROUP BY tag as its own query sorts and compares it."""
    key = query.computed.get(name)
    if not key or not key.numeric:
        return tag(name)
    return replace(key, influxql=name, sql=f"TRY_CAST({name} AS {SQL_TYPES[key.kind]})", fields=())


def nullable(value: Expr) -> Expr:
    return replace(value, sql=f"nullif({value.sql}, '')") if value.is_tag else value


def combine(template: str, operands: list[Expr], kind: Kind = "boolean", sql: str = "") -> Expr:
    """Formats operands with a template. `sql` is the template for SQL, if it differs."""
    return Expr(
        template.format(*(operand.influxql for operand in operands)),
        (sql or template).format(*(operand.sql for operand in operands)),
        kind,
        Precision.EXACT if kind == "boolean" else max(operand.precision for operand in operands),
        tuple(field for operand in operands for field in operand.fields),
    )


def quotient(left: Expr, right: Expr) -> Expr:
    result = combine("({} / {})", [left, right], "float", "CASE WHEN {1} = 0 THEN {0} * 0 ELSE {0} / {1} END")
    return replace(result, precision=max(result.precision, Precision.ROUNDED))


def square_root(value: Expr) -> Expr:
    """Returns a column. The root of a negative number is NaN, which becomes null only in a result."""
    result = combine("sqrt({})", [value], "float", "CASE WHEN {0} >= 0 THEN sqrt({0}) END")
    return replace(result, precision=Precision.ROUNDED)


@dataclass
class Expressions:
    random: Random
    # The share of comparisons that are IS NULL or IS NOT NULL.
    null_tests: float

    def literal(self, kind: Kind) -> Expr:
        text = {
            "float": str(self.random.randint(-8, 160) / 4),
            "integer": str(self.random.randint(-1, 8)),
            "string": repr(self.random.choice(STRINGS)),
            "boolean": self.random.choice(["true", "false"]),
        }[kind]
        return Expr(text, f"({text})::{SQL_TYPES[kind]}", kind)

    def likely_value(self, operand: Expr) -> str:
        if operand.is_tag and operand.influxql in TAGS:
            return repr(self.random.choice([*TAGS[operand.influxql], self.random.choice(PODS)]))
        if operand.influxql.startswith("date_part"):
            return str(self.random.randint(*PARTS[operand.influxql.split("'")[1]]))
        if operand.is_time:
            return str(self.random.randrange(START, END))
        if operand.huge:
            return str(HUGE + self.random.randrange(60))
        return self.literal(operand.kind).influxql

    def comparison(self, operand: Expr) -> Expr:
        random = self.random
        if random.random() < self.null_tests and not operand.influxql.startswith("date_part"):
            return combine(f"{{}} IS {random.choice(['NULL', 'NOT NULL'])}", [nullable(operand)])
        if operand.precision == Precision.APPROXIMATE:
            # No result is close enough to this threshold for rounding to matter.
            return combine(f"{{}} {random.choice('<>')} {random.randrange(30)}.0137", [operand])
        if operand.kind == "string" and random.random() < 0.25:
            pattern = random.choice(PATTERNS)
            operator, negation = random.choice([("=~", ""), ("!~", "NOT ")])
            sql = f"({negation}regexp_matches({{}}, '{pattern}'))"
            return combine(f"{{}} {operator} /{pattern}/", [operand], sql=sql)
        if random.random() < 0.3:
            values = ", ".join(self.likely_value(operand) for _ in range(random.randint(1, 4)))
            return combine(f"{{}} {random.choice(['IN', 'NOT IN'])} ({values})", [operand])
        operator = random.choice(["=", "!="] + ["<", "<=", ">", ">="] * 2 * operand.numeric)
        return combine(f"{{}} {operator} {self.likely_value(operand)}", [operand])

    def condition(self, required: Expr, others: list[Expr]) -> Expr:
        first = self.comparison(required)
        if self.random.random() < 0.7:
            return first
        second = self.condition(self.random.choice(others), others)
        return combine(f"({{}} {self.random.choice(['AND', 'OR', 'OR'])} {{}})", [first, second])

    def case(self, required: Expr, values: list[Expr], others: list[Expr], numeric: bool = False) -> Expr:
        """Returns a CASE that tests `required`. It may test `others`, and test or return `values`."""
        random = self.random
        families: list[list[Kind]] = [["integer"], ["integer", "float"], ["string"], ["boolean"]]
        kinds = random.choice(families[:2] if numeric else families)
        choices = [self.literal(kind) for kind in kinds * 3]
        # An absent field has no type, so the type of the result would depend on the time range.
        choices += [v for v in values if v.kind in kinds and not v.huge and v.sql not in ("old", "never")]
        template = "CASE WHEN {} THEN {}"
        operands = [self.condition(required, values + others), random.choice(choices)]
        choices.append(Expr("NULL", "NULL"))
        if random.random() < 0.4:
            template += " WHEN {} THEN {}"
            operands += [self.comparison(random.choice(values + others)), random.choice(choices)]
        if random.random() < 0.7:
            template += " ELSE {}"
            operands.append(random.choice(choices))
        is_float = any(operand.kind == "float" for operand in operands)
        return combine(template + " END", operands, "float" if is_float else kinds[0])

    def arithmetic(self, left: Expr, right: Expr) -> Expr:
        kind: Kind = "integer" if left.kind == right.kind == "integer" else "float"
        # An approximate divisor may or may not be 0.
        if right.precision == Precision.APPROXIMATE or self.random.random() < 0.6:
            return combine(f"({{}} {self.random.choice('+-*')} {{}})", [left, right], kind)
        return quotient(left, right)

    def some_quotient(self, numbers: list[Expr]) -> Expr:
        """Returns a comparison of a quotient. The numbers must be neither huge nor approximate."""
        constant = self.random.choice(["2", "4"])
        divisor = self.random.choice([self.random.choice(numbers), Expr(constant, constant, "integer")])
        return self.quotient_comparison(self.random.choice(numbers), divisor)

    def quotient_comparison(self, left: Expr, right: Expr) -> Expr:
        """Returns a condition on points, which truncates only if it has integers and a constant divisor."""
        operator = self.random.choice(["=", "!=", "IN", "<", "<=", ">", ">="])
        bound = self.random.choice(["0", "1", "2", "-1", "0.5", "1.0", "1.5"])
        value = quotient(left, right)
        if left.kind == "integer" and right.influxql.isdigit() and "." not in bound:
            value = replace(value, sql=f"trunc({value.sql})")
        return combine(f"{{}} {operator} {f'({bound})' if operator == 'IN' else bound}", [value])
