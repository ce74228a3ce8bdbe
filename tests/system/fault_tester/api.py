"""Requests to a node's HTTP API."""

import http.client
import json
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlencode

from .history import Level, Outcome
from .network import HTTP_PORT, address

DATABASE = "faults"
# In seconds. Short, so that clients keep sending requests during a fault.
TIMEOUT = 3.0


@dataclass
class Response:
    outcome: Outcome
    # The body, or the reason for a failure.
    text: str
    rows: list[dict[str, Any]] = field(default_factory=list)
    warning: str = ""

    @property
    def ok(self) -> bool:
        return self.outcome is Outcome.ACKNOWLEDGED


def request(node: int, method: str, path: str, body: str | None = None) -> Response:
    connection = http.client.HTTPConnection(address(node), HTTP_PORT, timeout=TIMEOUT)
    on_failure = Outcome.NOT_SENT
    try:
        connection.connect()
        on_failure = Outcome.UNKNOWN
        connection.request(method, path, body)
        response = connection.getresponse()
        text = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return Response(on_failure, str(error))
    finally:
        connection.close()
    return Response(Outcome.ACKNOWLEDGED if response.status in (200, 204) else Outcome.UNKNOWN, text)


def write(node: int, level: Level, lines: list[str]) -> Response:
    return request(node, "POST", f"/write?db={DATABASE}&precision=ms&consistency={level}", "\n".join(lines))


def query(node: int, statement: str) -> Response:
    """Runs one statement, and returns the rows of all its series by column name."""
    response = request(node, "POST", "/query?" + urlencode({"db": DATABASE, "epoch": "ms", "q": statement}))
    if not response.ok:
        return response
    body = json.loads(response.text)
    result = body["results"][0] if "results" in body else body
    if "error" in result:
        return Response(Outcome.UNKNOWN, result["error"])
    for series in result.get("series", []):
        response.rows += [dict(zip(series["columns"], row, strict=True)) for row in series.get("values", [])]
    response.warning = "; ".join(message["text"] for message in result.get("messages", []))
    return response
