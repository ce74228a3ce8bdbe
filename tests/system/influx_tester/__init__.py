"""Compares Tidemark with influxd. Run it with scripts/checks/differential."""

import importlib
from typing import Any

# The generator and comparison of the conformance suites, which are not in this repository.
suite: Any = importlib.import_module("differential")

# A SELECT as the suite represents it, with a key for each clause.
Select = dict[str, Any]
Series = dict[str, Any]
Params = dict[str, str]
