"""Compares the SELECT extensions with DuckDB. Run it with scripts/checks/differential-sql.

The model follows docs/reference/select-extensions.md. All timestamps are integer nanoseconds in UTC.
"""
