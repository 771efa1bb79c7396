# Runs the gate for each push, and the other checks each night. CONTRIBUTING.md describes both tiers.
name: checks

on:
  push:
  pull_request:
  schedule:
    - cron: "17 3 * * *"

permissions:
  contents: read

jobs:
  checks:
    name: ${{ github.event_name == 'schedule' && 'full' || 'gate' }}
    runs-on: ubuntu-latest
    timeout-minutes: ${{ github.event_name == 'schedule' && 180 || 90 }}
    # The checks expect Debian. Some of them mount file systems, create namespaces and trace processes.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run ${{ github.event_name == 'schedule' && 'full' || '' }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs
          path: target/ci/logs
