"""Tests with the Python clients of InfluxData. Run them with scripts/test-python-clients."""
