# Runs the gate for each push, and the other checks each night or on request. CONTRIBUTING.md describes
# both tiers.
name: checks

on:
  push:
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # The checks expect Debian. Some of them mount file systems, create namespaces and trace processes.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/run
        if: github.event_name == 'push' || github.event_name == 'pull_request'
      - run: .ci/run full
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
      - uses: actions/upload-artifact@v7
        if: failure() || cancelled()
        with:
          name: logs
          path: target/ci/logs
