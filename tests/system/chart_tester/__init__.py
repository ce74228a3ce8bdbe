"""Tests of the Helm chart that need no Kubernetes. scripts/checks/test-chart runs them."""
