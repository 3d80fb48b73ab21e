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
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The compiled dependencies. .ci/run removes our own packages from that directory.
      - uses: actions/cache@v5
        with:
          path: ~/.cache/jangada
          key: build-${{ hashFiles('rust-toolchain.toml', 'Cargo.*', 'lab/Cargo.*') }}
      - run: .ci/run

  # Both commands of the README, on a Mac.
  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 60
    # This job has never passed. Remove this line, and correct the README, once it has.
    continue-on-error: true
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: cargo build --locked
      - name: cargo run -- dev
        timeout-minutes: 5
        run: |
          cargo run --locked -- dev > dev.log &
          dev=$!
          until grep 'Ctrl-C stops' dev.log; do kill -0 "$dev"; sleep 1; done
          cat dev.log
          target/debug/jangada put greeting hello
          target/debug/jangada get greeting | grep hello
          kill "$dev"
          wait "$dev"
      - run: cargo test --locked --workspace --no-fail-fast

  # The steps of .ci/steps, each on a runner of its own. .ci/test-nightly checks the list.
  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04]
        step:
          - workflows
          - dependencies
          - advisories
          - documentation
          - book
          - platforms
          - log
          - longest
          - amplification
          - cgroups
          - firefox
          - simulation
          - simulation_operator
          - simulation_joining
          - simulation_sharded
          - simulation_zookeeper
          - simulation_consul
          - simulation_backups
          - model
          - mutants
          - mutants_commands
          - recordings
          - fuzz
          - operator
          - instructions
          - width
          # not here: gigabytes, which needs more disk than a runner has
          - sqlite
          - peers
          - sharded
          - groups
          - foreign_crates
          - etcd
          - eetcd
          - resty_etcd
          - consul
          - consul_hosts
          - object_store
          - zookeeper_compare
          - zookeeper_move
          - zookeeper_jobs
          - zookeeper_clients
          - zookeeper_java
          - zookeeper_curator
          - kubernetes
          - undelete
          - robustness
          - judge
          - upgrade
          - powercut
          - soak
          - packages
          - reproducible
          - reproducible_lab
          # not here: chart, whose kubelet needs a machine's own cgroups
          - crates
        # The foreign programs of the other steps are pinned for amd64.
        include:
          - {step: simulation, runner: ubuntu-24.04-arm}
          - {step: simulation_operator, runner: ubuntu-24.04-arm}
          - {step: simulation_joining, runner: ubuntu-24.04-arm}
          - {step: simulation_sharded, runner: ubuntu-24.04-arm}
          - {step: simulation_zookeeper, runner: ubuntu-24.04-arm}
          - {step: simulation_consul, runner: ubuntu-24.04-arm}
          - {step: model, runner: ubuntu-24.04-arm}
          - {step: recordings, runner: ubuntu-24.04-arm}
          - {step: operator, runner: ubuntu-24.04-arm}
          - {step: sqlite, runner: ubuntu-24.04-arm}
          - {step: sharded, runner: ubuntu-24.04-arm}
          - {step: packages, runner: ubuntu-24.04-arm}
          - {step: crates, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container:
      image: rust:bookworm
      # Several steps create namespaces and mounts. Chromium needs shared memory.
      options: --init --privileged --shm-size=1g
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The step `upgrade` looks for the previous release among the tags.
          fetch-depth: 0
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install
      - run: apt-get update && apt-get install -y iproute2
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
      - run: .ci/nightly 20 "$STEP"
        env:
          STEP: ${{ matrix.step }}
