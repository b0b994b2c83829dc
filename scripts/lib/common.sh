# shellcheck shell=bash
# Functions shared by the scripts. To be sourced. Sets strict mode and changes to the root of the repository.

set -Eeuo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
TARGET=${CARGO_TARGET_DIR:-$ROOT/target}
# The cargo profile: release, gate or dev (see Cargo.toml). Scripts inherit it from the script that calls them.
export BUILD_PROFILE=${BUILD_PROFILE:-release}
BIN=$TARGET/${BUILD_PROFILE/#dev/debug}
# Selects all packages for cargo, with the S3 gateway. Its library s3s declares a newer Rust than it needs.
WORKSPACE=(--workspace --features dfs-s3/gateway --ignore-rust-version)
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

# Reports that something needed by a step is missing. In CI this is an error, elsewhere the step is skipped with a
# message. Returns 1, so that `can_x || return 0` skips the step.
missing() {
    if in_ci; then
        die "$1"
    fi
    printf '    SKIPPED: %s\n' "$1"
    return 1
}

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

APT_UPDATED=
# need_pkg COMMAND PACKAGE: installs the Debian or Ubuntu package PACKAGE if COMMAND is missing.
need_pkg() {
    have "$1" && return 0
    install_pkg "$2"
    have "$1" || die "package $2 does not provide the command $1"
}

# install_pkg PACKAGE...: installs packages with apt-get.
install_pkg() {
    have apt-get || die "please install: $* (automatic installation needs apt-get)"
    note "installing $*"
    if [ -z "$APT_UPDATED" ]; then
        as_root apt-get update -qq >/dev/null || die "apt-get update failed"
        APT_UPDATED=1
    fi
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null ||
        die "apt-get install $* failed"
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
    have cargo || die "no Rust toolchain: install one from https://rustup.rs (rustc 1.95 or newer)"
    # The linker, and the compiler for the few parts that are not written in Rust.
    have cc || need_pkg cc build-essential
}

# need_cargo_tool COMMAND CRATE: installs a cargo subcommand if it is missing.
need_cargo_tool() {
    have "$1" && return 0
    note "building $2 (once)"
    # Not optimized: this halves the build time, and the tool has little to do.
    cargo install --locked --quiet --debug "$2"
}

# need_conda_package COMMAND PACKAGE: installs a program that Debian does not have from conda-forge, below target/.
need_conda_package() {
    PATH=$PATH:$TARGET/$2/bin
    have "$1" && return 0
    have micromamba || die "cannot install $2: install micromamba, or put $1 on PATH"
    note "installing $2"
    timeout 600 micromamba create --yes --quiet --prefix "$TARGET/$2" --channel conda-forge "$2"
}

# need_python_packages REQUIREMENT...: installs packages from PyPI into a virtual environment, and sets PYTHON to its
# interpreter. The environment is kept in PYTHON_VENV, by default target/venv.
need_python_packages() {
    local venv=${PYTHON_VENV:-$TARGET/venv}
    PYTHON=$venv/bin/python
    if [ ! -x "$venv/bin/pip" ]; then
        need_pkg python3 python3
        python3 -c 'import ensurepip' 2>/dev/null || install_pkg python3-venv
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

# Builds the four programs of a cluster; arguments go to cargo. In the test profiles it builds the whole workspace
# instead, because another selection of packages would resolve other features and compile the dependencies again.
build() {
    if [ "$BUILD_PROFILE" = release ]; then
        # The feature builds nothing here, but gives the dependencies the features that they have with the gateway.
        build_packages --features dfs-s3/gateway --bin dfs-meta --bin dfs-storage --bin mount-dfs --bin dfsctl "$@"
    else
        build_all "$@"
    fi
}

# Like build, but with the CSI driver and the S3 gateway.
build_programs() {
    if [ "$BUILD_PROFILE" = release ]; then
        build_packages --features dfs-s3/gateway --ignore-rust-version --bins "$@"
    else
        build_all "$@"
    fi
}

# Builds all programs and the test tools: sim, dfs-chaos and dfs-scale.
build_all() { build_packages "${WORKSPACE[@]}" --bins "$@"; }

build_packages() {
    cargo build --profile "$BUILD_PROFILE" "$@"
    # Cargo does not allow a dot in the name of a binary, and mount(8) requires one.
    ln -sfn mount-dfs "$BIN/mount.dfs"
}

# Whether FUSE mounts are possible on this machine.
can_mount() {
    [ -c /dev/fuse ] || {
        missing "/dev/fuse does not exist: run modprobe fuse, or pass the device to this container"
        return 1
    }
    [ "$(id -u)" = 0 ] || have fusermount3 || need_pkg fusermount3 fuse3
}

# Sets COMPOSE to the docker compose command, and ensures that the Docker engine is running.
# shellcheck disable=SC2034 # COMPOSE is for the scripts that source this
need_docker() {
    if ! have docker; then
        missing "no docker command: install docker.io and docker-compose" || return 1
    fi
    timeout 20 docker info >/dev/null 2>&1 || {
        missing "the Docker engine does not respond: start dockerd, and let $(id -un) use it" || return 1
    }
    if docker compose version >/dev/null 2>&1; then
        COMPOSE=(docker compose)
    else
        need_pkg docker-compose docker-compose
        COMPOSE=(docker-compose)
    fi
}

# is_mounted PATH: does not access the mount.
is_mounted() { awk -v path="$1" '$5 == path { found = 1 } END { exit !found }' /proc/self/mountinfo; }
