# shellcheck shell=bash
# Functions shared by the scripts. To be sourced. Sets strict mode and changes to the root of the repository.

set -Eeuo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
TARGET=${CARGO_TARGET_DIR:-target}
# Cargo runs in $ROOT, but the compiler and the tests do not.
[[ $TARGET = /* ]] || TARGET=$ROOT/$TARGET
# The cargo profile: dev, checked, release or dist (see Cargo.toml). Scripts inherit it from the script that calls them.
export BUILD_PROFILE=${BUILD_PROFILE:-release}
BIN=$TARGET/${BUILD_PROFILE/#dev/debug}
# Makes cargo build the S3 gateway too.
GATEWAY=(--features dfs-s3/gateway)
cd "$ROOT"

# Prints a heading.
say() { printf '\n==> %s\n' "$*"; }

# Prints a detail.
note() { printf '    %s\n' "$*"; }

# Ends the script with an error message that says what to do.
die() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}

have() { command -v "$1" >/dev/null 2>&1; }

# Whether the script runs in continuous integration, where nothing may be skipped silently.
in_ci() { [ "${CI:-}" = true ]; }

# The functions can_* test for something that a script cannot install. If it is missing, they return 1 and leave its
# description in LACKING, so that the caller can say "needs $LACKING" and then skip its work or fail.
LACKING=
lacks() {
    LACKING=$1
    return 1
}

# need COMMAND...: ends the script unless the function can_* in COMMAND succeeds.
need() { "$@" || die "${0##*/} needs $LACKING"; }

# Runs a command as root, directly or with sudo.
as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif have sudo; then
        sudo "$@"
    else
        die "this needs root: $* (install sudo, or run the script as root)"
    fi
}

# need_pkg COMMAND PACKAGE: installs the Debian or Ubuntu package PACKAGE if COMMAND is missing.
need_pkg() {
    have "$1" && return 0
    install_pkg "$2"
    have "$1" || die "package $2 does not provide the command $1"
}

# can_run COMMAND PACKAGE: like need_pkg, for a program without which the caller can go on.
can_run() {
    have "$1" || (need_pkg "$1" "$2") || lacks "the program $1 from the package $2"
}

APT_UPDATED=
# install_pkg PACKAGE...: installs packages with apt-get.
install_pkg() {
    have apt-get || die "please install: $* (automatic installation needs apt-get)"
    note "installing $*"
    if [ -z "$APT_UPDATED" ]; then
        # One unreachable repository of a third party makes this fail, although the packages can be installed.
        as_root apt-get update -qq >/dev/null || note "apt-get update failed; trying the old package lists"
        APT_UPDATED=1
    fi
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null ||
        die "cannot install $*: apt-get failed; install it as root and run this script again"
}

# install_servers PACKAGE...: installs Debian packages without starting their services.
install_servers() (
    local policy=/usr/sbin/policy-rc.d
    if [ ! -e $policy ]; then
        trap 'rm /usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\nexit 101\n' >$policy
        chmod +x $policy
    fi
    install_pkg "$@"
)

# Ensures that everything needed for a build is installed.
need_toolchain() {
    # shellcheck disable=SC1091 # written by rustup, if at all
    have cargo || [ ! -f "$HOME/.cargo/env" ] || . "$HOME/.cargo/env"
    have cargo || die "no Rust toolchain: install one from https://rustup.rs (rustc 1.100 or newer)"
    # The linker, and the compiler for the few parts that are not written in Rust.
    need_pkg cc gcc
    [ -e "$(cc -print-file-name=crt1.o)" ] || install_pkg libc6-dev
}

# need_cargo_tool COMMAND CRATE@VERSION: installs a cargo subcommand if it is missing.
need_cargo_tool() {
    have "$1" && return 0
    note "building $2 (once)"
    # Not optimized: this halves the build time, and the tool has little to do.
    cargo install --locked --quiet --debug "$2"
}

# can_get_from_conda COMMAND: whether need_conda_package can provide COMMAND.
can_get_from_conda() {
    have "$1" || have micromamba || lacks "the program $1, or micromamba to install it (https://mamba.readthedocs.io)"
}

# need_conda_package COMMAND PACKAGE: installs a program that Debian does not have from conda-forge, below target/.
need_conda_package() {
    PATH=$PATH:$TARGET/$2/bin
    have "$1" && return 0
    need can_get_from_conda "$1"
    note "installing $2"
    timeout 600 micromamba create --yes --quiet --prefix "$TARGET/$2" --channel conda-forge "$2"
}

# Whether Python can create a virtual environment.
can_create_venv() {
    can_run python3 python3 || return 1
    python3 -c 'import ensurepip' 2>/dev/null || (install_pkg python3-venv) || lacks "the package python3-venv"
}

# need_python_packages REQUIREMENT...: installs packages from PyPI into a virtual environment, and sets PYTHON to its
# interpreter. The environment is kept in PYTHON_VENV, by default target/venv.
need_python_packages() {
    local venv=${PYTHON_VENV:-$TARGET/venv}
    PYTHON=$venv/bin/python
    if [ ! -x "$venv/bin/pip" ]; then
        need can_create_venv
        python3 -m venv "$venv"
    fi
    "$PYTHON" -m pip install --quiet --disable-pip-version-check "$@"
}

need_analytics_tools() { need_python_packages duckdb==1.4.2 pyarrow==22.0.0 polars==1.35.2; }

# Installs Playwright and Chromium. Sets PYTHON, and exports CHROMIUM unless the browser is Playwright's own build.
need_browser_tools() {
    need_python_packages playwright==1.66.1
    [ -z "${CHROMIUM:-}" ] || return 0
    if grep -qs '^ID\(_LIKE\)\?=.*ubuntu' /etc/os-release; then
        # Ubuntu's chromium package installs a snap, which does not run in a container.
        "$PYTHON" -m playwright install --with-deps --only-shell chromium >/dev/null
    else
        need_pkg chromium chromium
        CHROMIUM=$(command -v chromium)
        export CHROMIUM
    fi
}

# docs/semantics.md refers to the tests of this version of pjdfstest.
need_pjdfstest() {
    have pjdfstest && return 0
    note "building pjdfstest (once)"
    # Not optimized, because it only makes system calls.
    CARGO_PROFILE_RELEASE_OPT_LEVEL=0 cargo install --locked --quiet --version 0.2.2 pjdfstest
}

need_fsx() {
    have fsx && return 0
    note "building fsx (once)"
    cargo install --locked --quiet --version 0.3.0 fsx
}

# Builds at least the four programs of a cluster; arguments go to cargo. Each profile always gets the same selection of
# packages and features, because another one would resolve other features and compile the dependencies again.
build() {
    case $BUILD_PROFILE in
    # As `cargo test --workspace` does. The examples are small, and make cargo enable the features that dev-dependencies
    # ask for. Without those features, the programs would be compiled a second time, apart from the tests.
    dev) build_packages --workspace --bins --examples "$@" ;;
    checked) build_all "$@" ;;
    # The feature builds nothing here, but gives the dependencies the features that they have with the gateway.
    *) build_packages --features dfs-s3/gateway --bin dfs-meta --bin dfs-storage --bin mount-dfs --bin dfsctl "$@" ;;
    esac
}

# Like build, but with the CSI driver and the S3 gateway.
build_programs() {
    case $BUILD_PROFILE in
    dev | checked) build_all "$@" ;;
    *) build_packages "${GATEWAY[@]}" --bins "$@" ;;
    esac
}

# Builds all programs and the test tools: sim, dfs-chaos and dfs-scale.
build_all() { build_packages --workspace "${GATEWAY[@]}" --bins "$@"; }

# cluster_tests ARGUMENT...: runs tests of tests/tests/cluster with the programs in DFS_TEST_PROGRAMS, by default those in BIN.
cluster_tests() { DFS_TEST_PROGRAMS=${DFS_TEST_PROGRAMS:-$BIN} cargo test --workspace --locked --test cluster -- "$@"; }

# Whether this machine can record a profile for the optimizer. Sets LLVM_PROFDATA, which must be of the compiler's LLVM.
can_record_profile() {
    can_mount || return 1
    LLVM_PROFDATA=$(rustc --print target-libdir)/../bin/llvm-profdata
    [ -x "$LLVM_PROFDATA" ] || { have rustup && rustup component add llvm-tools && [ -x "$LLVM_PROFDATA" ]; } ||
        lacks "llvm-profdata (rustup component add llvm-tools)"
}

# with_rustc_flag FLAG COMMAND...: adds FLAG to the compiler flags in the environment. Cargo would split RUSTFLAGS at the
# spaces of a path, so this uses the variable that separates flags with the character 0x1f.
with_rustc_flag() {
    local rustc_flags
    read -ra rustc_flags <<<"${RUSTFLAGS:-}"
    [ -z "${CARGO_ENCODED_RUSTFLAGS:-}" ] || rustc_flags=("$CARGO_ENCODED_RUSTFLAGS")
    rustc_flags+=("$1")
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${rustc_flags[*]}") "${@:2}"
}

build_packages() {
    if [ "$BUILD_PROFILE" != dist ]; then
        cargo build --profile "$BUILD_PROFILE" "$@"
    elif can_record_profile; then
        scripts/lib/pgo.sh "$LLVM_PROFDATA" "$TARGET/dist.profdata"
        with_rustc_flag "-Cprofile-use=$TARGET/dist.profdata" cargo build --profile dist "$@"
    else
        note "warning: the programs will be slower, because profile-guided optimization needs $LACKING"
        cargo build --profile dist "$@"
    fi
    # Cargo does not allow a dot in the name of a binary, and mount(8) requires one.
    ln -sfn mount-dfs "$BIN/mount.dfs"
}

# Whether this script may act as other users and mount file systems. Root in a container usually may not.
can_act_as_root() {
    [ "$(id -u)" = 0 ] || lacks root || return 1
    # Capabilities, seccomp and AppArmor can each forbid mounting, so try it.
    local dir code=0
    dir=$(mktemp -d)
    { mount -t tmpfs none "$dir" && umount "$dir"; } 2>/dev/null || code=$?
    rmdir "$dir"
    [ $code = 0 ] || lacks "the privilege to mount file systems"
}

# Whether this script can mount a FUSE file system. tests/src/require.rs makes the same checks for each test.
can_mount() {
    # Opening the device fails in a container that may see it but not use it.
    { [ -c /dev/fuse ] && (: <>/dev/fuse) 2>/dev/null; } || lacks "access to /dev/fuse" || return 1
    if [ "$(id -u)" = 0 ]; then
        can_act_as_root
        return
    fi
    # fusermount3 is set-user-ID root, which gains nothing in most containers.
    local bounding_set cap_sys_admin=21
    bounding_set=$(sed -n 's/^CapBnd:\s*/0x/p' /proc/self/status)
    if grep -q '^NoNewPrivs:\s*1' /proc/self/status || ((!(bounding_set >> cap_sys_admin & 1))); then
        lacks "the privilege to mount file systems"
        return
    fi
    can_run fusermount3 fuse3 || return 1
    [ -u "$(command -v fusermount3)" ] || lacks "a set-user-ID fusermount3"
}

# Whether a Docker engine responds.
can_use_docker() {
    have docker || lacks "Docker (the packages docker.io and docker-compose)" || return 1
    timeout 20 docker info >/dev/null 2>&1 || lacks "a running Docker engine that $(id -un) may use"
}

# Ends the script unless a Docker engine responds. Sets COMPOSE to the docker compose command.
# shellcheck disable=SC2034 # COMPOSE is for the scripts that source this
need_docker() {
    need can_use_docker
    if docker compose version >/dev/null 2>&1; then
        COMPOSE=(docker compose)
    else
        need_pkg docker-compose docker-compose
        COMPOSE=(docker-compose)
    fi
}

# is_mounted PATH: does not access the mount.
is_mounted() {
    # The mount table escapes spaces in octal.
    MOUNT_POINT=${1// /\\040} awk '$5 == ENVIRON["MOUNT_POINT"] { found = 1 } END { exit !found }' /proc/self/mountinfo
}
