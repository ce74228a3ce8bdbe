"""Checks that a server runs for a year within its memory budget."""
