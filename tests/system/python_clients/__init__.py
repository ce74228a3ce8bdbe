"""Tests with the Python clients of InfluxData. Run them with scripts/checks/test-python-clients."""
