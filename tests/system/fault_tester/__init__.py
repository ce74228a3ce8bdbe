"""A fault tester for clusters of real `tidemarkd` processes. See docs/internals/testing.md.

`run` drives one seed: `plan` chooses the faults, `faults` injects them, `recovery` does the operator's
part, and `workload` runs the clients. They record a `history`. `checkers` judges it, using `evidence`.
Those last three modules do no I/O.
"""
