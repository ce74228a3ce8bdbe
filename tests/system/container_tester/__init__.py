"""Tests of the container image and its entry point. Run them with scripts/checks/test-container."""
