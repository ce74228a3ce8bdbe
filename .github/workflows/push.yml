# The checks that every change must pass.
name: Push

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

env:
  # The checkout belongs to another user than the container's.
  GIT_CONFIG_PARAMETERS: "'safe.directory=*'"

jobs:
  all:
    runs-on: ubuntu-24.04
    # The scripts install Debian packages. The tests need io_uring, mounts and namespaces.
    container:
      image: rust:1-trixie
      options: --privileged --init
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      # scripts/lint installs actionlint with it.
      - uses: mamba-org/setup-micromamba@v2
      # For the console's checks.
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: .ci/run

  # What a newcomer runs, without root.
  short:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - run: rustup update stable
      - run: scripts/test
