"""Requests to a node's HTTP API."""

from dataclasses import dataclass, field
from typing import Any

from system_harness import client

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
    try:
        status, text = client.Client(f"{address(node)}:{HTTP_PORT}", TIMEOUT).request(method, path, body)
    except client.NoResponse as error:
        outcome = Outcome.NOT_SENT if isinstance(error, client.NotSent) else Outcome.UNKNOWN
        return Response(outcome, str(error))
    return Response(Outcome.ACKNOWLEDGED if status in (200, 204) else Outcome.UNKNOWN, text)


def write(node: int, level: Level, lines: list[str]) -> Response:
    return request(node, "POST", f"/write?db={DATABASE}&precision=ms&consistency={level}", "\n".join(lines))


def query(node: int, statement: str) -> Response:
    """Runs one statement, and returns the rows of all its series by column name."""
    response = request(node, "POST", client.query_path(statement, db=DATABASE, epoch="ms"))
    if not response.ok:
        return response
    result = client.first_result(response.text)
    if "error" in result:
        return Response(Outcome.UNKNOWN, result["error"])
    response.rows = client.named_rows(result)
    response.warning = "; ".join(message["text"] for message in result.get("messages", []))
    return response
