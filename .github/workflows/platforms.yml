# Runs the engine's half on real Macs, Windows and ARM machines. `.ci/run` needs Debian, so the commands
# are written out here.
name: platforms

on:
  push:
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  CARGO_INCREMENTAL: 0
  RUST_BACKTRACE: 1

jobs:
  engine:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel, windows-2025, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - id: rust
        run: rustup toolchain install 1.100 --profile minimal --no-self-update && rustup default 1.100

      # Each check runs even if an earlier one has failed.
      - name: The README's first command
        run: cargo run --locked --release -p embedded
      - name: Tests
        if: ${{ !cancelled() && steps.rust.outcome == 'success' }}
        run: cargo test --locked --no-fail-fast
      - name: Tests of TLS, S3 and encryption
        if: ${{ !cancelled() && steps.rust.outcome == 'success' }}
        run: cargo test --locked --no-fail-fast -p strandline-node -p strandline-backup --all-features
      - name: Kill a store
        if: ${{ !cancelled() && steps.rust.outcome == 'success' }}
        run: cargo run --locked --release -p crash-fuzzer --features replicated -- disk --seconds 120 --mib 256
      - name: Kill the nodes of a replicated store
        if: ${{ !cancelled() && steps.rust.outcome == 'success' }}
        run: cargo run --locked --release -p crash-fuzzer --features replicated -- disk --seconds 120 --replicas 3
      - name: The Python package
        if: ${{ !cancelled() && steps.rust.outcome == 'success' }}
        run: |
          python -m pip install ./python
          python -m unittest discover python/tests
