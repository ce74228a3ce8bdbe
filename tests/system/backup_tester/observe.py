"""Reads a cluster's state with queries, in the terms of the model."""

import re
from datetime import datetime

from system_harness.waiting import retry

from .cluster import Node, Row
from .model import HOUR, Entry, Group, Point, Policy, State, Value


def read_state(node: Node) -> State:
    """Waits for results without a warning, because only those are guaranteed to be complete."""

    def attempt() -> State:
        state = State(metadata=read_metadata(node))
        state.points = read_points(node, state.entries("policy"))
        return state

    return retry(attempt)


def read_groups(node: Node) -> list[Group]:
    rows, shards = retry(lambda: node.query(["SHOW SHARD GROUPS", "SHOW SHARDS"]))
    return [
        Group(
            row["database"],
            row["retention_policy"],
            parse_time(row["start_time"]),
            parse_time(row["end_time"]),
            row["id"],
            tuple(shard["id"] for shard in shards if shard["shard_group"] == row["id"]),
        )
        for row in rows
    ]


def read_lost_shards(node: Node, cause: str) -> set[int]:
    (rows,) = retry(lambda: node.query(["SHOW LOSS"]))
    return {row["shard"] for row in rows if row["cause"] == cause}


def read_owners(node: Node) -> dict[int, int]:
    """Returns the number of owners of each shard that has as many as it should."""
    (rows,) = retry(lambda: node.query(["SHOW REPLICATION"]))
    counts = ((row, len(row["owners"].split(","))) for row in rows)
    return {row["id"]: count for row, count in counts if count <= row["wanted"]}


def read_metadata(node: Node) -> dict[Entry, Policy | str]:
    databases, users, queries, subscriptions = node.query(
        ["SHOW DATABASES", "SHOW USERS", "SHOW CONTINUOUS QUERIES", "SHOW SUBSCRIPTIONS"]
    )
    metadata: dict[Entry, Policy | str] = {Entry("query", q["_name"], q["name"]): q["query"] for q in queries}
    for row in subscriptions:
        entry = Entry("subscription", row["_name"], f"{row['retention_policy']}.{row['name']}")
        metadata[entry] = " ".join([row["mode"], *row["destinations"]])
    results = node.query(
        [f"SHOW RETENTION POLICIES ON {database['name']}" for database in databases]
        + [f"SHOW GRANTS FOR {user['user']}" for user in users]
    )
    for database, policies in zip(databases, results[: len(databases)], strict=True):
        metadata[Entry("database", database["name"])] = "exists"
        for row in policies:
            durations = parse_hours(row["duration"]), parse_hours(row["shardGroupDuration"])
            metadata[Entry("policy", database["name"], row["name"])] = Policy(*durations, row["replicaN"])
            if row["default"]:
                metadata[Entry("default", database["name"])] = row["name"]
    for user, grants in zip(users, results[len(databases) :], strict=True):
        metadata[Entry("user", "", user["user"])] = "admin" if user["admin"] else "ordinary"
        for row in grants:
            metadata[Entry("grant", row["database"], user["user"])] = row["privilege"]
    return metadata


def read_points(node: Node, policies: list[Entry]) -> dict[Point, Value]:
    results = node.query(
        [f"SELECT * FROM {p.database}.{p.name}./.*/ GROUP BY *" for p in policies]
        + [f"SHOW FIELD KEYS ON {p.database} FROM {p.name}./.*/" for p in policies]
    )
    points: dict[Point, Value] = {}
    for policy, rows, keys in zip(policies, results[: len(policies)], results[len(policies) :], strict=True):
        types = field_types(keys)
        for row in rows:
            measurement, host, time = row.pop("_name"), row.pop("host"), row.pop("time")
            for field, value in row.items():
                if value is not None:
                    kind = types.get((measurement, field), "unlisted")
                    point = Point(policy.database, policy.name, measurement, host, time, field, kind)
                    # JSON shows a large float as an integer, with its last digits rounded.
                    points[point] = float(value) if kind == "float" else value
    return points


def field_types(keys: list[Row]) -> dict[tuple[str, str], str]:
    """Returns the type of each field by measurement and name. Several types of one field are joined."""
    types: dict[tuple[str, str], str] = {}
    for row in keys:
        key = row["_name"], row["fieldKey"]
        types[key] = f"{types[key]}+{row['fieldType']}" if key in types else row["fieldType"]
    return types


def parse_time(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp())


def parse_hours(text: str) -> int:
    """Returns the seconds of a duration such as `48h0m0s` or `0s`."""
    return int(re.split("[hs]", text)[0]) * HOUR
