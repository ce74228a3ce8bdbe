# Tests a tag, and builds its packages and archives. A maintainer publishes them; see
# docs/internals/testing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  # The checkout belongs to another user than the container's.
  GIT_CONFIG_PARAMETERS: "'safe.directory=*'"

jobs:
  required:
    uses: ./.github/workflows/push.yml

  long:
    uses: ./.github/workflows/nightly.yml

  package:
    needs: [required, long]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
      # scripts/package downloads the oldest supported C library with it.
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/package
      - run: scripts/checks/test-archive
      - uses: actions/upload-artifact@v4
        with:
          name: package-${{ runner.arch }}
          path: |
            target/package/*.deb
            target/package/*.tar.gz
            target/package/*.sha256
          if-no-files-found: error
