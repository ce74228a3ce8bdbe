"""Tests of the container image that need no container engine. Run them with scripts/checks/test-container."""
