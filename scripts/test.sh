#!/usr/bin/env bash
# Runs the tests, and installs the packages that they need.
#
#   scripts/test.sh           unit tests, real clusters and the simulation; needs only Rust and Debian packages
#   scripts/test.sh ci        what CI runs after that: lints, the documentation site, all cluster tests that are not slow, pjdfstest and S3
#   scripts/test.sh full      both, and then the slow tests and the longer suites
#   scripts/test.sh quick     the edit-test loop: format, lints, unit tests and a few clusters
#   scripts/test.sh STEP...   only these steps
#
# A test that this machine cannot run, for example without root or FUSE, is skipped and named in the summary. With CI=true
# it fails instead. BUILD_PROFILE overrides the Cargo profile of the programs under test.
chosen_profile=${BUILD_PROFILE:-}
. "$(dirname "$0")/lib/common.sh"

default_steps=(build unit smoke sim quickstart)
ci_steps=(fmt shellcheck ruff workflows book deny cluster seeds posix s3 quickstart_s3 clippy)
long_steps=(doc slow fsx kernels mpi analytics console write_behind s3_unit s3_full reexport dashboard containers bench scale install upgrade fresh)
quick_steps=(fmt clippy build unit smoke)

# Prints the Cargo profile of the programs of a step. The default steps spend most of their time compiling, so theirs are
# not optimized.
profile_of() {
    if [ -n "$chosen_profile" ]; then
        echo "$chosen_profile"
    elif [[ " ${default_steps[*]} " == *" $1 "* ]]; then
        echo dev
    elif [ "$1" = install ]; then
        # The packages are tested as they are released.
        echo dist
    else
        echo checked
    fi
}

# Installs the Debian packages of a step, and fails like the functions can_* if this machine cannot run the step at all.
# This runs for all steps before the first one starts, so that nobody waits for the compiler only to be asked for a tool.
can_run_step() {
    case $1 in
    fmt) cargo fmt --version >/dev/null 2>&1 || lacks "rustfmt (rustup component add rustfmt)" ;;
    clippy) cargo clippy --version >/dev/null 2>&1 || lacks "clippy (rustup component add clippy)" ;;
    shellcheck) can_run shellcheck shellcheck ;;
    ruff) can_create_venv ;;
    workflows) can_get_from_conda actionlint ;;
    book) can_run python3 python3 && can_get_from_conda mdbook && can_get_from_conda mdbook-mermaid && can_get_from_conda lychee ;;
    deny) can_get_from_conda cargo-deny ;;
    # Each of these tests checks its own requirements.
    smoke | quickstart) can_mount || true ;;
    cluster | slow) install_test_tools ;;
    quickstart_s3) can_run curl curl ;;
    s3 | s3_full)
        can_act_as_root && can_mount && can_create_venv &&
            { have micromamba || lacks "micromamba, to install the AWS CLI and the MinIO client"; }
        ;;
    posix | write_behind | reexport | bench) can_act_as_root && can_mount ;;
    fsx) can_mount ;;
    analytics) can_mount && can_create_venv ;;
    # These install large packages when they start.
    console | dashboard) can_mount && can_create_venv && can_install_packages ;;
    kernels) { [ "$(uname -m)" = x86_64 ] || lacks "an x86-64 machine"; } && can_install_packages ;;
    mpi) can_mount && can_install_packages ;;
    upgrade)
        can_mount && can_run git git &&
            { [ "$(git rev-parse --is-shallow-repository 2>/dev/null)" = false ] || lacks "a Git clone with its history"; }
        ;;
    containers | install | fresh) can_use_docker ;;
    esac
}

can_install_packages() { (as_root true) 2>/dev/null || lacks "root or sudo"; }

# Installs the programs that cluster tests run. A test whose program stays missing reports itself as skipped.
install_test_tools() {
    PATH=$PATH:/usr/sbin:/sbin
    local tool
    for tool in curl rsync setfacl:acl openssl tmux tcpdump setcap:libcap2-bin ip:iproute2 mkfs.ext4:e2fsprogs git make zip \
        unzip sqlite3 vim python3 fusermount3:fuse3; do
        can_run "${tool%:*}" "${tool#*:}" || true
    done
}

# Records that the current step has skipped NAME for REASON.
skip() {
    ! in_ci || die "$1 $2, and nothing may be skipped with CI=true"
    printf '%s\t%s\n' "$2" "$1" >>"$results/skipped"
}

# Runs a command that prints what `cargo test` prints, and keeps the output for the summary.
counted() { "$@" | tee -a "$results/$step.log"; }

# cargo_test CARGO_ARGUMENT... -- TEST_ARGUMENT...
cargo_test() { DFS_TEST_PROGRAMS=$BIN counted cargo test --workspace --locked --no-fail-fast "$@"; }

# Prints "REASON<tab>NAME" for each test that the given logs show as ignored and never as passed.
ignored_tests() {
    # The standard harness prints "ignored, REASON", and that of the cluster tests "ignored (REASON)".
    sed -nE 's/^test (\[[a-z]+\] +)?([^ ]+) +\.\.\. (ok|ignored), (.*)$/\4\t\2/p
        s/^test (\[[a-z]+\] +)?([^ ]+) +\.\.\. (ok|ignored) \((.*)\)$/\4\t\2/p
        s/^test (\[[a-z]+\] +)?([^ ]+) +\.\.\. ok$/ok\t\2/p' "$@" |
        awk -F '\t' '$1 == "ok" { passed[$2] } $1 != "ok" { reason[$2] = $1 }
            END { for (name in reason) if (!(name in passed)) print reason[name] "\t" name }'
}

# Prints the names of the unit tests that need root. The standard harness cannot decide at run time to skip a test, so it
# ignores these, and they are run by name.
privileged_tests() {
    grep -rhA1 -F '#[ignore = "needs the privilege' dfs-storage/tests | sed -n 's/^fn \([a-z_0-9]*\).*/\1/p'
}

step_build() {
    note "the first build takes about 15 minutes of CPU time"
    # One run of cargo for the programs and the tests keeps all cores busy.
    if [ "$BUILD_PROFILE" = dev ]; then build --tests --locked; else build --locked; fi
}

step_unit() {
    # Many of these tests wait for servers that they run on threads.
    cargo_test --tests -- --skip '[cluster]' --skip '[smoke]' --test-threads $(($(nproc) * 2))
    local privileged
    mapfile -t privileged < <(privileged_tests)
    if can_act_as_root; then
        cargo_test --test it -- --ignored "${privileged[@]}"
    elif in_ci; then
        die "${#privileged[@]} tests need $LACKING, and nothing may be skipped with CI=true"
    fi
}

step_smoke() {
    build --quiet --locked
    cargo_test --test cluster -- '[smoke]'
}

step_sim() { scripts/suites/sim.sh 4; }

# run_quickstart ARGUMENT...: runs the quickstart in a directory whose name has a space, and sets `dir` to it.
run_quickstart() {
    if [ -z "${dir:-}" ]; then
        dir=$(mktemp -d -t 'dfs quickstart.XXXXXX')
        trap 'scripts/quickstart.sh --down --dir "$dir/cluster" >/dev/null 2>&1 || true; rm -rf "$dir"' EXIT
    fi
    scripts/quickstart.sh "$dir/mnt" --dir "$dir/cluster" "$@" | tee "$dir/output"
}

# Runs the command that the quickstart has printed beside LABEL, as a user who pastes it into a new shell would.
run_printed_command() {
    local command
    command=$(sed -n "s/^    $1  *//p" "$dir/output")
    [ -n "$command" ] || die "the quickstart has printed no command for \"$1\""
    note "\$ $command"
    (cd / && bash -c "$command")
}

step_quickstart() {
    can_mount || skip "the quickstart with a mount" "needs $LACKING"
    run_quickstart
    # A second run changes nothing and does not fail.
    run_quickstart >/dev/null
    local label
    for label in "cluster health" "kill a node" "your files" "restart the node" "stop everything"; do
        run_printed_command "$label"
    done
    ! is_mounted "$dir/mnt" || die "the mount is still there after --down"
}

step_quickstart_s3() {
    run_quickstart >/dev/null
    # Adds the gateway to the running cluster.
    run_quickstart --s3
    # shellcheck source=/dev/null
    . "$dir/cluster/env"
    # Older versions of curl do not add the hash of the body, which S3 requires.
    curl --fail --silent --show-error --max-time 60 --noproxy '*' --aws-sigv4 "aws:amz:$AWS_REGION:s3" \
        --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        --header "x-amz-content-sha256: $(sha256sum </dev/null | cut -d' ' -f1)" \
        "$AWS_ENDPOINT_URL/quickstart/README.md" | cmp - README.md
}

step_fmt() { cargo fmt --all --check; }

step_shellcheck() {
    local scripts
    mapfile -t scripts < <(grep -rlE '^#!.*\b(ba)?sh$|^# shellcheck shell=' .ci deploy scripts)
    shellcheck "${scripts[@]}"
}

step_ruff() {
    need_python_packages ruff==0.17.8
    "$PYTHON" -m ruff check --no-cache
}

step_workflows() {
    need_conda_package actionlint actionlint
    actionlint .github/workflows/*.yml
}

# Builds the documentation site, and checks its links and anchors.
step_book() {
    need_conda_package mdbook mdbook
    need_conda_package mdbook-mermaid mdbook-mermaid
    need_conda_package lychee lychee
    # mdbook-mermaid edits book.toml and puts a large JavaScript library beside it, so it gets a copy outside the sources.
    local book=$TARGET/book
    rm -rf "$book"
    mkdir -p "$book"
    cp book.toml "$book"
    ln -s "$ROOT/docs" "$ROOT/scripts" "$book"
    mdbook-mermaid install "$book"
    mdbook build "$book" --dest-dir "$book/html"
    lychee --offline --include-fragments --no-progress --root-dir "$book/html" --index-files index.html "$book/html"
    note "the site is at $book/html/index.html"
}

step_deny() {
    need_conda_package cargo-deny cargo-deny
    cargo deny --locked check licenses bans sources
    # The advisories are in a Git repository, which a machine without full internet access cannot fetch.
    if timeout 120 cargo deny --locked fetch db; then
        cargo deny --locked check --disable-fetch advisories
    elif [ -n "${GITHUB_ACTIONS:-}" ]; then
        die "cannot fetch the database of security advisories"
    else
        printf '%s\t%s\n' "needs the database on github.com" "the check for security advisories" >>"$results/skipped"
    fi
}

step_clippy() {
    # With a directory of its own, this can run beside a build.
    export CARGO_TARGET_DIR=$TARGET/clippy
    cargo clippy --workspace "${GATEWAY[@]}" --all-targets --locked -- -D warnings
    # The workspace as a whole always has the feature test-support, so only this shows that a release compiles without it.
    cargo clippy --features dfs-s3/gateway --bin dfs-meta --bin dfs-storage --locked -- -D warnings
}

step_cluster() {
    build_all --locked
    cargo_test --test cluster --test node
}

step_seeds() { scripts/suites/sim.sh 10 --from 5; }

step_posix() { scripts/suites/pjdfstest.sh; }

# The step `unit` builds the workspace without the gateway. With it, a hundred crates are compiled again.
step_s3_unit() { counted cargo test --package dfs-s3 "${GATEWAY[@]}" --lib --locked -- --include-ignored; }

step_s3() { scripts/suites/s3.sh; }

step_doc() {
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace "${GATEWAY[@]}" --no-deps --locked --quiet
    cargo_test --doc
}

step_slow() {
    # Without MinIO, the one test that needs it reports itself as skipped.
    ! can_get_from_conda minio || need_conda_package minio minio-server
    build_all --locked
    # These are ignored for another reason, and belong to the step `unit`.
    local privileged
    mapfile -t privileged < <(privileged_tests)
    cargo_test --profile "$BUILD_PROFILE" "${GATEWAY[@]}" --tests -- --ignored "${privileged[@]/#/--skip=}"
}

step_fsx() { scripts/suites/fsx.sh 1500 1 2 3 4; }

step_kernels() { scripts/suites/kernels.sh; }

step_mpi() { scripts/suites/mpi.sh; }

step_analytics() { scripts/suites/analytics.sh; }

step_console() { scripts/suites/console.sh; }

step_write_behind() {
    export DFS_WRITE_BEHIND=true
    step_posix
    step_fsx
}

step_s3_full() { scripts/suites/s3.sh --full; }

step_reexport() { scripts/suites/reexport.sh; }

step_dashboard() { scripts/suites/dashboard.sh; }

step_containers() { scripts/suites/containers.sh; }

step_bench() {
    scripts/bench.sh --smoke
    scripts/bench.sh instructions --smoke
}

step_scale() {
    scripts/suites/scale.sh 1000000
    scripts/suites/scale.sh --repair
}

step_install() {
    scripts/package.sh
    scripts/suites/install.sh
}

step_upgrade() { scripts/suites/upgrade.sh; }

step_fresh() { scripts/suites/fresh-machine.sh; }

# Prints the sum of the numbers before WORD in the result lines of the current step.
count() { awk -v word="$1;" '/^test result: / { for (i = 2; i <= NF; i++) if ($i == word) sum += $(i - 1) } END { print sum + 0 }' "$results/$step.log"; }

# Runs the current step, and adds it to `summary`, `passed` and `failed`. A step without tests of cargo counts as one test.
run_step() {
    local started=$SECONDS code step_passed step_failed outcome
    say "$step"
    : >"$results/$step.log"
    # Use a subshell, so that the traps of a step end with it. Do not append `||` to it, because that would disable
    # `set -e` inside.
    set +e
    (
        set -e
        BUILD_PROFILE=$(profile_of "$step")
        BIN=$TARGET/${BUILD_PROFILE/#dev/debug}
        "step_$step"
    )
    code=$?
    set -e
    step_passed=$(count passed)
    step_failed=$(count failed)
    if [ $code != 0 ]; then
        outcome=FAILED
        ((step_failed == 0)) || outcome="$step_failed FAILED, $step_passed passed"
        ((step_failed > 0)) || step_failed=1
    elif [ -s "$results/$step.log" ]; then
        outcome="$step_passed passed"
    else
        outcome=passed
        step_passed=1
    fi
    summary+=("$(printf '%-14s %5d s   %s' "$step" $((SECONDS - started)) "$outcome")")
    passed=$((passed + step_passed))
    failed=$((failed + step_failed))
}

print_summary() {
    local reason names
    say "Summary, after $SECONDS s"
    printf '    %s\n' "${summary[@]}"
    ignored_tests "$results"/*.log >>"$results/skipped"
    while read -r reason; do
        mapfile -t names < <(awk -F '\t' -v reason="$reason" '$1 == reason { print $2 }' "$results/skipped" | sort)
        if [ "$reason" = slow ]; then
            note "Skipped ${#names[@]} tests that are marked as slow. \`scripts/test.sh slow\` runs them."
        else
            note "Skipped, because each $reason:"
            printf '        %s\n' "${names[@]}"
        fi
    done < <(cut -f1 "$results/skipped" | sort -u)
    [ "${steps[*]}" != "${default_steps[*]}" ] ||
        note "Not part of this command: the lints, most cluster tests, pjdfstest and S3. \`scripts/test.sh ci\` runs them."
    echo "$passed passed, $failed failed, $(wc -l <"$results/skipped") skipped"
}

case $* in
"") steps=("${default_steps[@]}") ;;
ci) steps=("${ci_steps[@]}") ;;
full) steps=("${default_steps[@]}" "${ci_steps[@]}" "${long_steps[@]}") ;;
quick) steps=("${quick_steps[@]}") ;;
-h | --help)
    sed -n '2,11s/^# \{0,1\}//p' "$0"
    printf '\nSteps:\n'
    printf '  %s\n' "default: ${default_steps[*]}" "ci:      ${ci_steps[*]}" "full:    ${long_steps[*]}"
    exit
    ;;
*) steps=("$@") ;;
esac
for step in "${steps[@]}"; do
    declare -F "step_$step" >/dev/null || die "unknown step $step; see $0 --help"
done

results=$(mktemp -d)
trap 'rm -rf "$results"' EXIT
touch "$results/skipped" "$results/none.log"
# The tests make their own clusters. Those of a shell in which the quickstart's `env` was sourced must stay untouched.
unset DFS_META_ADDRS DFS_CREDENTIALS DFS_DEV_DIR DFS_MOUNT DFS_CONSOLE_URL

say "Preparing this machine"
need_toolchain
declare -A unmet
for step in "${steps[@]}"; do
    can_run_step "$step" && continue
    unmet[$step]="needs $LACKING"
    skip "the step $step" "${unmet[$step]}"
    note "the step $step will be skipped, because it ${unmet[$step]}"
done

summary=()
passed=0
failed=0
for step in "${steps[@]}"; do
    if [ -n "${unmet[$step]:-}" ]; then
        summary+=("$(printf '%-24s skipped' "$step")")
    elif ((failed > 0)); then
        summary+=("$(printf '%-24s not run' "$step")")
    else
        run_step
    fi
done
print_summary
((failed == 0))
