"""Tests of the configurations in docs/applications.md."""
