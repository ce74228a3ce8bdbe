# Every part of scripts/test-long, at its full length.
name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

env:
  # The checkout belongs to another user than the container's.
  GIT_CONFIG_PARAMETERS: "'safe.directory=*'"

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        part: [
          applications, arm64, backup, container, deny, edge, epoll, faults, full, fuzz, kill, large, laws,
          lifecycle, migration, miri, model, moves, overload, ownership, partitions, power, prometheus,
          properties, raft, released, restarts, restores, s3, sequences, sim, soak, sql, starts, sysfs,
          unstable, upgrade, year,
        ]
    runs-on: ubuntu-24.04
    # The scripts install Debian packages. The tests need io_uring, mounts and namespaces.
    container:
      image: rust:1-trixie
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # Some parts build the last release.
          fetch-depth: 0
      - if: matrix.part == 's3'
        uses: mamba-org/setup-micromamba@v2
      - run: scripts/test-long ${{ matrix.part }}

  # A job may run for six hours, so eight of them share the 20,000 seeds. Each night has new ones.
  clusters:
    strategy:
      fail-fast: false
      matrix:
        share: [1, 2, 3, 4, 5, 6, 7, 8]
    runs-on: ubuntu-24.04
    env:
      TIDEMARK_CLUSTER_SEED: ${{ github.run_number }}${{ matrix.share }}0000
    steps:
      - uses: actions/checkout@v4
      - run: rustup update stable
      - run: scripts/test-long clusters 2500
