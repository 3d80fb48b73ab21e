# Shortcuts for contributors. The checks themselves are `.ci/run` and `.ci/nightly`.

set shell := ["bash", "-euo", "pipefail", "-c"]

# Everything that a change must pass; installs third-party programs, and changes no source.
check:
    .ci/run

# Format and lints.
lint:
    for folder in . lab; do \
        cargo fmt --manifest-path "$folder/Cargo.toml" --all --check; \
        cargo clippy --manifest-path "$folder/Cargo.toml" --profile lints \
            --workspace --all-targets -- -D warnings; \
    done
    .ci/lint

# The tests of both workspaces, except the long ones.
test:
    cargo test --workspace
    cargo test-lab

# A minute of fresh seeds. A failing seed is written to a file that `jangada sim --replay` runs.
simulate:
    cargo lab sim --minutes 1 --seed random

# Rewrites what can be rewritten by a command: format, simple lints.
fix:
    for folder in . lab; do \
        cargo fmt --manifest-path "$folder/Cargo.toml" --all; \
        cargo clippy --manifest-path "$folder/Cargo.toml" --profile lints \
            --workspace --all-targets --fix --allow-dirty --allow-staged; \
    done

# Benchmarks puts and a failover on a local cluster, and the machine's baselines.
bench:
    cargo build --release --manifest-path lab/Cargo.toml -p jangada-lab
    rm -rf target/bench-cluster
    target/release/jangada-lab dev --dir target/bench-cluster > target/bench-cluster.log & \
        trap "kill $!" EXIT; \
        until target/release/jangada-lab get ready >/dev/null 2>&1; do sleep 0.2; done; \
        for clients in 1 64 1000; do \
            target/release/jangada-lab bench put --dir target/bench-cluster --clients "$clients"; \
        done; \
        target/release/jangada-lab bench failover --dir target/bench-cluster

# Prints the table of docs/reference/performance.md; takes up to twenty minutes.
bench-table etcd="etcd":
    cargo lab bench table --etcd {{etcd}} --dir target

# Benchmarks the consensus module and the log alone, with their baselines
# (docs/internals/benchmarks.md).
bench-parts:
    cargo bench-lab
