#!/usr/bin/env bash
# Runs everything that a change must pass. CI runs only this script. Prints the name and duration of each step, and
# installs what it needs. A step that this machine cannot run (no FUSE, no Docker engine) fails if CI=true. Otherwise it
# is skipped with a message.
#
#   scripts/test.sh [STEP...]     all steps, or only those named: fmt clippy deny doc build test sim posix analytics
#                                 quickstart containers bench memory
. "$(dirname "$0")/lib.sh"

steps=(fmt clippy deny doc build test sim posix analytics quickstart containers bench memory)

step_fmt() { cargo fmt --all --check; }

# The same profile everywhere, so that the dependencies are built only once.
step_clippy() { cargo clippy --release --workspace --all-targets --locked -- -D warnings; }

step_deny() {
    need_cargo_tool cargo-deny cargo-deny
    cargo deny --locked check licenses bans sources
    # The advisories are in a Git repository, which a machine without full internet access cannot fetch.
    if timeout 120 cargo deny --locked fetch db >/dev/null 2>&1; then
        cargo deny --locked check --disable-fetch advisories
    else
        note "NOT CHECKED: advisories, since their database cannot be fetched from here"
    fi
}

step_doc() { RUSTDOCFLAGS="-D warnings" cargo doc --release --workspace --no-deps --locked --quiet; }

step_build() { build --locked; }

step_test() {
    need_cargo_tool cargo-nextest cargo-nextest
    can_mount || return 0
    # Programs that the tests need, apart from the basic ones.
    have diff || need_pkg diff diffutils
    # Everyday programs that some tests run on a mount. On a developer's machine they may be missing; the tests then
    # print a message.
    if in_ci; then
        local program
        for program in rsync git make zip unzip sqlite3 vim python3; do
            have "$program" || need_pkg "$program" "$program"
        done
        have gcc && have ar || need_pkg gcc gcc
    fi
    # For tests that use network namespaces and small disks.
    have ip || need_pkg ip iproute2
    have mkfs.ext4 || need_pkg mkfs.ext4 e2fsprogs
    cargo nextest run --release --workspace --locked
}

step_posix() {
    can_mount || return 0
    [ "$(id -u)" = 0 ] || missing "pjdfstest needs root, who may change users" || return 0
    scripts/pjdfstest.sh
    scripts/fsx.sh 1500 1 2 3 4
}

step_analytics() {
    can_mount || return 0
    scripts/analytics.sh
}

step_sim() { scripts/sim.sh 500; }

step_quickstart() {
    can_mount || return 0
    local dir
    dir=$(mktemp -d)
    # Stops the cluster in any case.
    trap 'scripts/quickstart.sh --down --dir "'"$dir"'/c" >/dev/null 2>&1 || true; rm -rf "'"$dir"'"' EXIT
    scripts/quickstart.sh "$dir/mnt" --dir "$dir/c"
    scripts/quickstart.sh "$dir/mnt" --dir "$dir/c" >/dev/null # again: nothing changes, nothing fails
    scripts/quickstart.sh --down --dir "$dir/c"
    ! is_mounted "$dir/mnt" || die "the mount is still there after --down"
}

step_containers() {
    need_docker || return 0
    scripts/test-cluster.sh
}

step_bench() {
    can_mount || return 0
    [ "$(id -u)" = 0 ] || missing "the benchmark needs root, who may drop the page cache" || return 0
    scripts/bench.sh --smoke
}

step_memory() { scripts/meta-memory.sh; }

for step; do
    [[ " ${steps[*]} " = *" $step "* ]] || die "unknown step $step; known: ${steps[*]}"
done
[ $# -eq 0 ] || steps=("$@")
need_toolchain
# Incremental compilation does not speed up a clean build, but takes a fifth of its time. Fewer and larger codegen units
# save another tenth on two processors. With less optimization, our own packages build in less than half the time. The
# tests are hardly slower, because most of the computation is done by the dependencies.
! in_ci || export CARGO_INCREMENTAL=0 CARGO_PROFILE_RELEASE_CODEGEN_UNITS=4 CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_OPT_LEVEL=1
begun=$SECONDS
for step in "${steps[@]}"; do
    say "$step"
    at=$SECONDS
    # Use a subshell, so that the traps of a step end with it. Do not append `||` to it, because that would disable
    # `set -e` inside.
    set +e
    (
        set -e
        "step_$step"
    )
    code=$?
    set -e
    [ $code = 0 ] || die "step $step failed after $((SECONDS - at)) s"
    note "$step: $((SECONDS - at)) s"
done
say "All steps passed in $((SECONDS - begun)) s: ${steps[*]}"
