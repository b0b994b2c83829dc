# Shortcuts for common development commands; `just` lists them.

default:
    @just --list

# The edit-test loop: format, lints, unit tests and a cluster smoke test
quick:
    scripts/test.sh quick

# What CI runs, and every change must pass
verify:
    .ci/run

# Apply automatic fixes
fix:
    cargo fmt --all
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

# Tests only; `just test rename::` selects some
test *ARGS:
    cargo test --workspace {{ARGS}}

# Build all binaries, unoptimized
build:
    cargo build --workspace --bins --examples
    ln -sfn mount-dfs target/debug/mount.dfs

# Start three metadata nodes, four storage nodes and a mount on this machine, below ./.dfs
cluster *ARGS: build
    target/debug/dfsctl dev up -m 3 -s 4 --dir .dfs --mount .dfs/mnt {{ARGS}}

# The same in containers, with a client container
containers *ARGS:
    scripts/run-cluster.sh -m 3 -s 4 -c up -d --build {{ARGS}}

# Compare dfs with its peers and regenerate docs/benchmarks.md; `just bench dfs-remote moosefs` runs only those
bench *ARGS:
    scripts/bench.sh {{ARGS}}

# Build the API documentation
doc:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps
