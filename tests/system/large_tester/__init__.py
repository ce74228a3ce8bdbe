"""Compares the large requests that Tidemark and influxd serve in the same memory."""
