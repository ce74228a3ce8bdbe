"""A seeded model test of backup, prune and restore, with real processes. See docs/internals/testing.md.

`sequence` drives one seed. Its steps are in `changes`, which modifies a `cluster`, and in `backups`, which
runs the `tools`. After each step, the state that `observe` reads must equal the `model`. `predict` says what
the tools must do. `model` and `predict` do no I/O.
"""
