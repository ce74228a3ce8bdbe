"""Operates a cluster of real `tidemarkd` processes under load. See docs/internals/testing.md.

`steps` does the operator's part on a `cluster`. The clients in `workload` compare each response with their
`model`, and `goals` measures latency and balance. All findings go to the `report`.

`upgrade` is a second test on the same parts, with the clients in `upgrade_client`.
"""
