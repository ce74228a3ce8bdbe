"""A seeded model test of backup, prune and restore, with real processes. See docs/internals/testing.md.

`sequence` drives one seed. Its steps are in `changes`, which modifies a `cluster`, in `backups` and
`restores`, which run the `tools` on a `repository`, and in `losses`. After each step, the state that
`observe` reads must equal the `model`. `predict` says what the tools must do, and `plan` compares that with
what a restore prints. `model`, `predict` and `plan` do no I/O. `subscriber` receives forwarded writes.
"""
