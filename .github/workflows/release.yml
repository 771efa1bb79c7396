# Builds and tests the wheels of a release. It runs only when someone starts it, and publishes only if that
# person also selects "publish". See "Make a release" in CONTRIBUTING.md.
name: release

on:
  workflow_dispatch:
    inputs:
      publish:
        description: Publish to crates.io and PyPI. This cannot be undone. Start the workflow on the release's tag.
        type: boolean
        default: false

permissions:
  contents: read

concurrency: release

defaults:
  run:
    shell: bash

jobs:
  # Without --trial, this refuses a commit that lacks the repository's address, the date or the tag.
  source:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - run: .ci/release prepare ${{ !inputs.publish && '--trial' || '' }} "$RUNNER_TEMP/source"
      - run: tar -czf source.tar.gz --exclude=./target -C "$RUNNER_TEMP/source" .
      - uses: actions/upload-artifact@v7
        with:
          name: source
          path: source.tar.gz

  wheels:
    needs: source
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-gnu, manylinux: "2_28" }
          - { runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu, manylinux: "2_28" }
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-musl, manylinux: musllinux_1_2 }
          - { runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-musl, manylinux: musllinux_1_2 }
          - { runner: macos-15, target: aarch64-apple-darwin }
          - { runner: macos-15-intel, target: x86_64-apple-darwin }
          - { runner: windows-2025, target: x86_64-pc-windows-msvc }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: source
      - run: tar -xzf source.tar.gz
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: PyO3/maturin-action@v1
        with:
          target: ${{ matrix.target }}
          manylinux: ${{ matrix.manylinux }}
          rust-toolchain: "1.100"
          args: --locked --manifest-path python/Cargo.toml --out dist

      - name: Test the wheel
        if: ${{ !endsWith(matrix.target, 'musl') }}
        run: |
          python -m pip install --no-index dist/*.whl
          python -m unittest discover python/tests
      - name: Test the wheel on Alpine
        if: ${{ endsWith(matrix.target, 'musl') }}
        run: >
          docker run --rm --init --volume "$PWD:/source" --workdir /source python:3.10-alpine
          sh -c 'pip install --no-index dist/*.whl && python -m unittest discover python/tests'
      - uses: actions/upload-artifact@v7
        with:
          name: python-${{ matrix.target }}
          path: dist

  # pip compiles this on a platform that has no wheel.
  sdist:
    needs: source
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: source
      - run: tar -xzf source.tar.gz
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: |
          python -m pip install 'maturin>=1.9.4,<2'
          maturin sdist --manifest-path python/Cargo.toml --out dist
          python -m pip install dist/*.tar.gz
          python -m unittest discover python/tests
      - uses: actions/upload-artifact@v7
        with:
          name: python-sdist
          path: dist

  crates-io:
    if: inputs.publish
    needs: [wheels, sdist]
    runs-on: ubuntu-24.04
    environment: release
    # The first release waits for the registry's limit on new crates.
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - run: .ci/release publish
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}

  pypi:
    if: inputs.publish
    needs: crates-io
    runs-on: ubuntu-24.04
    environment: release
    timeout-minutes: 20
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: python-*
          merge-multiple: true
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          # An interrupted upload can then be repeated.
          skip-existing: true
