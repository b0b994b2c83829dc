#!/usr/bin/env bash
# Runs everything that a change must pass. CI runs only this script. Prints the name and duration of each step, and
# installs what it needs. A step that this machine cannot run (no FUSE, no Docker engine) fails if CI=true. Otherwise it
# is skipped with a message.
#
#   scripts/test.sh               the gate: fmt deny build test s3 posix clippy sim quickstart
#   scripts/test.sh full          the gate, and then: doc slow fsx analytics console write_behind s3_full reexport dashboard containers bench scale install upgrade
#   scripts/test.sh quick         the edit-test loop, unoptimized: fmt clippy build unit smoke
#   scripts/test.sh STEP...       only these steps
if [ "$*" = quick ]; then
    BUILD_PROFILE=dev
    set -- fmt clippy build unit smoke
fi
: "${BUILD_PROFILE:=gate}"
. "$(dirname "$0")/lib/common.sh"

gate_steps=(fmt deny build test suites quickstart)
full_steps=(doc slow fsx analytics console write_behind s3_full reexport dashboard containers bench scale install upgrade)

nextest() {
    need_cargo_tool cargo-nextest cargo-nextest
    cargo nextest run --cargo-profile "$BUILD_PROFILE" "${WORKSPACE[@]}" --locked "$@"
}

# Prints the nextest filter that matches the tests in tests/slow-tests.txt.
slow_tests() { sed -n 's/^[a-z].*/test(=&)/p' tests/slow-tests.txt | paste -sd '|'; }

step_fmt() { cargo fmt --all --check; }

# The same profile everywhere, so that the dependencies are built only once.
step_clippy() {
    cargo clippy --profile "$BUILD_PROFILE" "${WORKSPACE[@]}" --all-targets --locked -- -D warnings
    # The workspace as a whole always has the feature test-support, so only this shows that a release compiles without it.
    cargo clippy --profile "$BUILD_PROFILE" --features dfs-s3/gateway --bin dfs-meta --bin dfs-storage --locked -- -D warnings
}

step_deny() {
    # Building cargo-deny takes minutes, so prefer the binary from conda-forge.
    PATH=$PATH:$TARGET/cargo-deny/bin
    have cargo-deny || ! have micromamba ||
        micromamba create --quiet --yes --prefix "$TARGET/cargo-deny" --channel conda-forge cargo-deny ||
        note "cannot install cargo-deny from conda-forge"
    need_cargo_tool cargo-deny cargo-deny
    cargo deny --locked check licenses bans sources
    # The advisories are in a Git repository, which a machine without full internet access cannot fetch.
    if timeout 120 cargo deny --locked fetch db >/dev/null 2>&1; then
        cargo deny --locked check --disable-fetch advisories
    else
        note "NOT CHECKED: advisories, since their database cannot be fetched from here"
    fi
}

step_doc() {
    RUSTDOCFLAGS="-D warnings" cargo doc --profile "$BUILD_PROFILE" "${WORKSPACE[@]}" --no-deps --locked --quiet
    # nextest does not run the examples in the API documentation.
    cargo test --profile "$BUILD_PROFILE" "${WORKSPACE[@]}" --doc --locked
}

step_build() { build --locked; }

step_unit() { nextest --lib --bins; }

# Real clusters and mounts: file contents at all boundary sizes, dfsctl, and the failure of each kind of node.
step_smoke() {
    can_mount || return 0
    nextest --test cluster -E 'test(/^basic_io::/) or test(upload_list_download_delete) or test(writes_wait_for_the_next_leader) or test(with_paused_storage_node)'
}

# Installs the programs that the tests need, apart from the basic ones.
need_test_tools() {
    have diff || need_pkg diff diffutils
    need_pkg curl curl
    need_pkg rsync rsync
    need_pkg setfacl acl
    need_pkg openssl openssl
    need_pkg tmux tmux
    PATH=$PATH:/usr/sbin need_pkg tcpdump tcpdump
    PATH=$PATH:/usr/sbin:/sbin need_pkg setcap libcap2-bin
    # Everyday programs that some tests run on a mount. On a developer's machine they may be missing; the tests then
    # print a message.
    if in_ci; then
        local program
        for program in git make zip unzip sqlite3 vim python3; do
            have "$program" || need_pkg "$program" "$program"
        done
        have gcc && have ar || need_pkg gcc gcc
    fi
    # For tests that use network namespaces and small disks.
    have ip || need_pkg ip iproute2
    have mkfs.ext4 || need_pkg mkfs.ext4 e2fsprogs
}

step_test() {
    can_mount || return 0
    need_test_tools
    nextest -E "not ($(slow_tests))"
}

# The steps s3 and posix mostly wait, while clippy and sim only compute and have no deadlines. The gate therefore runs
# those in the CPU time that the others leave unused.
step_suites() {
    local log pid code=0
    log=$(mktemp)
    # A process group of its own, so that all of it can be stopped.
    set -m
    chrt --idle 0 scripts/test.sh clippy sim >"$log" 2>&1 </dev/null &
    pid=$!
    set +m
    trap 'kill -- -'"$pid"' 2>/dev/null || true; rm -f "'"$log"'"' EXIT
    # The programs are built already, and cargo would wait for the lock that clippy holds.
    NO_BUILD=1 scripts/test.sh s3 posix
    say "clippy and sim, which started together with s3"
    wait "$pid" || code=$?
    cat "$log"
    return $code
}

step_posix() {
    can_mount || return 0
    [ "$(id -u)" = 0 ] || missing "pjdfstest needs root to switch users" || return 0
    scripts/suites/pjdfstest.sh
}

step_fsx() {
    can_mount || return 0
    scripts/suites/fsx.sh 1500 1 2 3 4
}

step_write_behind() {
    export DFS_WRITE_BEHIND=true
    step_posix
    step_fsx
}

step_analytics() {
    can_mount || return 0
    scripts/suites/analytics.sh
}

step_s3() {
    can_mount || return 0
    [ "$(id -u)" = 0 ] || missing "the S3 tests need root to change the owners of files" || return 0
    scripts/suites/s3.sh
}

step_s3_full() {
    can_mount || return 0
    scripts/suites/s3.sh --full
}

step_reexport() {
    can_mount || return 0
    [ "$(id -u)" = 0 ] || missing "NFS-Ganesha and Samba need root" || return 0
    scripts/suites/reexport.sh
}

step_console() {
    can_mount || return 0
    scripts/suites/console.sh
}

step_dashboard() {
    can_mount || return 0
    scripts/suites/dashboard.sh
}

step_sim() { scripts/suites/sim.sh 10; }

# The tests in tests/slow-tests.txt, and those that .config/nextest.toml leaves out: the simulation's searches for injected
# bugs and its determinism, the largest lease models, a minute of chaos, a large tree, a file with very many extents, an
# attack on the leader, and a restore from MinIO.
step_slow() {
    can_mount || return 0
    need_test_tools
    need_conda_package minio minio-server
    nextest --ignore-default-filter -E "not default() | $(slow_tests)"
}

step_quickstart() {
    can_mount || return 0
    local dir
    dir=$(mktemp -d)
    # Stops the cluster in any case.
    trap 'scripts/quickstart.sh --down --dir "'"$dir"'/c" >/dev/null 2>&1 || true; rm -rf "'"$dir"'"' EXIT
    scripts/quickstart.sh "$dir/mnt" --dir "$dir/c"
    scripts/quickstart.sh "$dir/mnt" --dir "$dir/c" >/dev/null # again: nothing changes, nothing fails
    scripts/quickstart.sh "$dir/mnt" --dir "$dir/c" --s3 # adds the gateway to the running cluster
    need_pkg curl curl
    (
        . "$dir/c/env"
        # Older versions of curl do not add the hash of the body, which S3 requires.
        curl --fail --silent --show-error --max-time 60 --noproxy '*' --aws-sigv4 "aws:amz:$AWS_REGION:s3" \
            --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
            --header "x-amz-content-sha256: $(sha256sum </dev/null | cut -d' ' -f1)" \
            "$AWS_ENDPOINT_URL/quickstart/README.md"
    ) | cmp - "$dir/mnt/quickstart/README.md"
    scripts/quickstart.sh --down --dir "$dir/c"
    ! is_mounted "$dir/mnt" || die "the mount is still there after --down"
}

step_containers() {
    need_docker || return 0
    scripts/suites/containers.sh
}

step_bench() {
    can_mount || return 0
    [ "$(id -u)" = 0 ] || missing "the benchmark needs root to drop the page cache" || return 0
    scripts/bench.sh --smoke
}

step_scale() {
    scripts/suites/scale.sh 1000000
    scripts/suites/scale.sh --repair
}

step_install() {
    need_docker || return 0
    scripts/package.sh
    scripts/suites/install.sh
}

step_upgrade() {
    can_mount || return 0
    scripts/suites/upgrade.sh
}

case $* in
"") steps=("${gate_steps[@]}") ;;
full) steps=("${gate_steps[@]}" "${full_steps[@]}") ;;
-h | --help) sed -n '2,9s/^# \{0,1\}//p' "$0" && exit ;;
*) steps=("$@") ;;
esac
for step in "${steps[@]}"; do
    declare -F "step_$step" >/dev/null || die "unknown step $step; see $0 --help"
done
need_toolchain
# Incremental compilation adds a fifth to the time of a clean build. Fewer and larger codegen units save another tenth.
! in_ci || export CARGO_INCREMENTAL=0 CARGO_PROFILE_GATE_CODEGEN_UNITS=4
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
