"""Reads the shell's Parquet, `flatcsv` and `ndjson` with DuckDB, pyarrow and pandas.

Run it with `scripts/checks/test-parquet`, which sets PARQUET_PORT and PARQUET_SHELL.
"""

import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from typing import Any

import duckdb  # type: ignore[import-not-found]
import pyarrow  # type: ignore[import-not-found]
from pyarrow import parquet
from system_harness.client import Client, first_result, query_path

MANUAL = Path(__file__).resolve().parents[3] / "docs" / "shell.md"
WEEK = 7 * 86_400 * 10**9
# For each type of field: its type in Arrow and in DuckDB, and its values.
TYPES: dict[str, tuple[str, str, list[Any]]] = {
    "boolean": ("bool", "BOOLEAN", [True, False]),
    "float": ("double", "DOUBLE", [0.0, -0.0, 0.1, 5e-324, sys.float_info.max, -sys.float_info.max]),
    "integer": ("int64", "BIGINT", [0, 5, -1, 2**53 + 1, -(2**63), 2**63 - 1]),
    "string": ("string", "VARCHAR", ["", 'a "b",\n\tc', "é€😀", "x" * 60_000]),
    "unsigned": ("uint64", "UBIGINT", [0, 5, 200, 2**63, 2**64 - 1]),
}
TIMES = [-(2**63) + 2, -1, 0, 1, 1_700_000_000_123_456_789, 2**63 - 2]


def literal(kind: str, value: object) -> str:
    if kind == "string":
        return '"' + str(value).replace('"', '\\"') + '"'
    return f"{value}" + {"integer": "i", "unsigned": "u"}.get(kind, "")


class Readers(unittest.TestCase):
    def setUp(self) -> None:
        self.port = os.environ["PARQUET_PORT"]
        self.client = Client(f"127.0.0.1:{self.port}")
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        settings = {"autoinstall_known_extensions": False, "file_search_path": str(self.directory)}
        self.duckdb = self.enterContext(duckdb.connect(config=settings))
        self.query("CREATE DATABASE weather")
        self.addCleanup(self.query, "DROP DATABASE weather")

    def query(self, statement: str) -> None:
        self.assertNotIn("error", first_result(self.client.request("POST", query_path(statement), "")[1]))

    def write(self, lines: list[str]) -> None:
        for start in range(0, len(lines), 50_000):
            body = "\n".join(lines[start : start + 50_000]).encode(errors="surrogateescape")
            response = self.client.exchange("POST", "/write?db=weather&unsigned=true", body)
            self.assertEqual(response, (204, b""))

    def shell(self, *arguments: str, status: int = 0) -> bytes:
        command = [os.environ["PARQUET_SHELL"], "-host", "127.0.0.1", "-port", self.port, *arguments]
        run = subprocess.run(command, cwd=self.directory, capture_output=True, check=False)
        self.assertEqual(run.returncode, status, run.stderr)
        return run.stdout

    def export(self, measurement: str = "m", status: int = 0) -> Path:
        self.shell("-export", "-format", "parquet", "-database", "weather", "-path", "out", status=status)
        return self.directory / "out/weather/autogen" / measurement

    def check(self, path: Path, columns: dict[str, str], expected: list[tuple[Any, ...]]) -> None:
        """`columns` maps the name of each column after the time to a key of TYPES."""
        table = parquet.read_table(path).sort_by("time")
        types = [(name, TYPES[kind][0]) for name, kind in columns.items()]
        described = [(it.name, str(it.type)) for it in table.schema]
        self.assertEqual(described, [("time", "timestamp[ns, tz=UTC]"), *types])
        table = table.set_column(0, "time", table["time"].cast(pyarrow.int64()))
        # Unlike the numbers, their texts tell -0.0 from 0.0, and 1 from 1.0.
        self.assertEqual(repr([tuple(row.values()) for row in table.to_pylist()]), repr(expected))

        source = f"FROM '{path}/*.parquet'"
        types = [(name, TYPES[kind][1]) for name, kind in columns.items()]
        described = [row[:2] for row in self.duckdb.execute(f"DESCRIBE {source}").fetchall()]
        self.assertEqual(described, [("time", "TIMESTAMPTZ_NS"), *types])
        rows = self.duckdb.execute(f"SELECT epoch_ns(time), * EXCLUDE (time) {source} ORDER BY 1").fetchall()
        self.assertEqual(repr(rows), repr(expected))

    def test_every_type_is_exact(self) -> None:
        lines, expected = [], []
        for row, time in enumerate(TIMES):
            values = {kind: it[2][row] for kind, it in TYPES.items() if row < len(it[2])}
            fields = ",".join(f"{kind}={literal(kind, value)}" for kind, value in values.items())
            tag = "ä.b" if row % 2 else None
            lines.append(f"m{f',k.1={tag}' if tag else ''} {fields} {time}")
            expected.append((time, tag, *map(values.get, TYPES)))
        self.write(lines)
        self.check(self.export(), {"k.1": "string"} | {kind: kind for kind in TYPES}, expected)

    def test_each_type_of_a_field_has_a_column(self) -> None:
        values = {"integer": 2**53 + 1, "unsigned": 5, "float": 1.5, "string": "s", "boolean": True}
        self.write([f"m v={literal(*it)} {at * WEEK}" for at, it in enumerate(values.items())])
        expected = [
            (at * WEEK, *(value if it == kind else None for it, value in values.items()))
            for at, kind in enumerate(values)
        ]
        self.check(self.export(), {f"v_{kind}": kind for kind in values}, expected)

    def test_clashing_names_are_recorded(self) -> None:
        self.write(["m,a=x a=1,A=2,Time=3 1"])
        path = self.export()
        columns = {"a_tag": "string", "A": "float", "Time_2": "float", "a_2": "float"}
        self.check(path, columns, [(1, "x", 2.0, 3.0, 1.0)])
        metadata = json.loads(parquet.read_metadata(path / "00000.parquet").metadata[b"tidemark"])
        self.assertEqual([it["key"] for it in metadata["columns"]], ["a", "A", "Time", "a"])

    def test_invalid_utf8_is_readable(self) -> None:
        self.write(['m,k=\udce4 s="\udcf6" 1'])
        path = self.export("m.incomplete", status=1)
        self.check(path, {"k": "string", "s": "string"}, [(1, "\\xe4", "\\xf6")])

    def test_several_row_groups_are_read(self) -> None:
        count = 2**20 + 10
        self.write([f"m,k={at % 3} v={at}i {at}" for at in range(count)])
        path = self.export()
        self.assertEqual(parquet.read_metadata(path / "00000.parquet").num_row_groups, 2)
        self.assertEqual(parquet.read_table(path)["v"].sort().to_pylist(), list(range(count)))
        condition = "v = epoch_ns(time) AND k::INT = v % 3"
        query = f"SELECT count(DISTINCT v) FROM '{path}/*.parquet' WHERE {condition}"
        self.assertEqual(self.duckdb.execute(query).fetchall(), [(count,)])

    def test_floats_after_many_zeros_are_summed(self) -> None:
        self.write([f"m,name=n{at // 15_000} v={0 if at < 30_000 else 0.4} {at}" for at in range(31_000)])
        paths = [self.export() / "00000.parquet"]
        query = "SELECT v FROM weather..m GROUP BY *"
        for name, extension in [("flatcsv", "csv"), ("ndjson", "ndjson")]:
            paths.append(self.directory / f"m.{extension}")
            paths[-1].write_bytes(self.shell("-format", name, "-execute", query))
        for path in paths:
            total = self.duckdb.execute(f"SELECT round(sum(v), 6) FROM '{path}'").fetchall()
            self.assertEqual(total, [(400,)], path)

    def test_examples_of_the_manual_run(self) -> None:
        self.write([f"air,city={it[0]} temperature={it[1]} {at}" for at, it in enumerate(["a1", "a2", "b4"])])
        section = MANUAL.read_text("utf-8").partition("### Export to Parquet")[2].partition("\n## ")[0]
        examples = dict(re.findall(r"```(\w+)\n(.*?)```", section, re.DOTALL))
        self.shell(*shlex.split(examples["sh"])[1:])
        self.assertEqual(sorted(self.duckdb.execute(examples["sql"]).fetchall()), [("a", 1.5), ("b", 4.0)])
        command = [sys.executable, "-c", examples["python"]]
        output = subprocess.check_output(command, cwd=self.directory, text=True)
        self.assertRegex(output, r"a +1\.5\nb +4\.0\n")
