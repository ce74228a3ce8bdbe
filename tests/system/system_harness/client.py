"""A node's HTTP API. Nothing is retried, and each tester decides which statuses and warnings it accepts."""

import json
import re
from http.client import HTTPConnection, HTTPException
from typing import Any
from urllib.parse import urlencode

from .waiting import TIMEOUT


class NoResponse(Exception):
    """A request got no complete response. It may still take effect, unless this is a `NotSent`."""


class NotSent(NoResponse):
    """The connection could not be opened."""


class Client:
    """Opens a connection per request, and is thread-safe, unless `keep_alive` is set."""

    def __init__(self, address: str, timeout: float = TIMEOUT, *, keep_alive: bool = False) -> None:
        self._address, self._timeout = address, timeout
        self._connection = HTTPConnection(address, timeout=timeout) if keep_alive else None

    def request(self, method: str, path: str, body: str | None = None) -> tuple[int, str]:
        """Returns the status and the body, or raises `NoResponse`."""
        headers = {"Content-Type": "application/x-www-form-urlencoded"} if path == "/query" else {}
        status, data = self.exchange(method, path, None if body is None else body.encode(), headers)
        return status, data.decode()

    def exchange(
        self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
    ) -> tuple[int, bytes]:
        """Like `request`, but converts no text and chooses no headers."""
        connection = self._connection or HTTPConnection(self._address, timeout=self._timeout)
        failure: type[NoResponse] = NotSent
        try:
            if connection.sock is None:
                connection.connect()
            failure = NoResponse
            connection.request(method, path, body, headers or {})
            response = connection.getresponse()
            return response.status, response.read()
        except (OSError, HTTPException) as error:
            connection.close()
            raise failure(repr(error)) from None
        finally:
            if connection is not self._connection:
                connection.close()

    def disconnect(self) -> None:
        if self._connection:
            self._connection.close()


def query_path(statement: str, **parameters: str) -> str:
    return "/query?" + urlencode({**parameters, "q": statement})


def first_result(text: str) -> dict[str, Any]:
    """Returns the first statement's result, which has the key `error` if it or the request failed."""
    body = json.loads(text)
    return dict(body["results"][0] if "results" in body else body)


def named_rows(result: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the rows of all series, with their tags and with the series name as `_name`."""
    return [
        dict(zip(series["columns"], row, strict=True), _name=series.get("name"), **series.get("tags", {}))
        for series in result.get("series", [])
        for row in series.get("values", [])
    ]


def metric_values(text: str, name: str) -> list[int]:
    """Returns the value of `tidemark_{name}` for each set of labels."""
    return [int(it) for it in re.findall(rf"^tidemark_{name}(?:{{.*}})? (\d+)$", text, re.MULTILINE)]
