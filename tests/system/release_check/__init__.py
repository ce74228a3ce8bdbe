"""Runs every long check on one commit, and writes a report."""
