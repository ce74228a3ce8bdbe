"""Checks with a real Prometheus 3 that remote read returns what remote write stored."""
