# The checks are in .ci/run and .ci/nightly, which also run on your own machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

# A new commit of a pull request cancels the run for the previous one.
concurrency:
  group: ci-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  run:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The scripts install Debian's packages. rust-toolchain.toml chooses the compiler.
      image: rust:bookworm
      # Tests kill processes, whose children an init must reap. Chromium needs shared memory.
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: .ci/run

  # Steps that fit on a runner's disk, and need neither Go nor the builds of .ci/run.
  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        step: [simulation, model, recordings, operator, sqlite, sharded, packages, crates]
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    container:
      image: rust:bookworm
      # packaging/test creates namespaces and mounts.
      options: --init ${{ matrix.step == 'packages' && '--privileged' || '' }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install
      - run: .ci/nightly 20 "$STEP"
        env:
          STEP: ${{ matrix.step }}
