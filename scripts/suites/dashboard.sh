#!/usr/bin/env bash
# Tests every query of the Grafana dashboard, and the alerting rules, against a real Prometheus that scrapes a new
# cluster on this machine while the cluster is under load and its nodes fail.
#
#   scripts/suites/dashboard.sh
. "$(dirname "$0")/../lib/common.sh"

# Unpacks the distribution's package below the target directory. Installing it would start a system service.
need_prometheus() {
    local prefix=$TARGET/prometheus
    PATH=$PATH:$prefix/usr/bin
    have prometheus && have promtool && return 0
    have apt-get || die "please install prometheus and promtool (automatic installation needs apt-get)"
    note "unpacking prometheus"
    as_root apt-get update -qq >/dev/null || die "apt-get update failed"
    local packages=(prometheus) package
    # Newer releases have a separate package for promtool.
    if apt-cache depends prometheus | grep -w promtool >/dev/null; then packages+=(promtool); fi
    mkdir -p "$prefix"
    (cd "$prefix" && apt-get download -qq -o APT::Sandbox::User=root "${packages[@]}") || die "cannot download ${packages[*]}"
    for package in "$prefix"/*.deb; do
        dpkg-deb --extract "$package" "$prefix"
        rm "$package"
    done
}

need can_mount
need_pkg python3 python3
need_prometheus
need_toolchain
build --quiet --locked

promtool check rules docs/operations/examples/alerts.yml

dir=$(mktemp -d)
cleanup() {
    "$BIN/dfsctl" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true
    rm -rf --one-file-system "$dir"
}
trap cleanup EXIT

# With port 0, each process gets its own port for metrics, which check.py looks up.
any_port=127.0.0.1:0
"$BIN/dfsctl" dev up --no-console -m 3 -s 4 --dir "$dir/cluster" --mount "$dir/mnt" \
    --heartbeat-interval 500ms --suspect-timeout 2s --dead-timeout 3s \
    --meta-arg --metrics-listen=$any_port --storage-arg --metrics-listen=$any_port \
    --mount-opt metrics_listen=$any_port --mount-opt short_circuit=off >/dev/null
# shellcheck source=/dev/null # written by dfsctl
. "$dir/cluster/env"
timeout --verbose -k 5 300 python3 scripts/suites/dashboard/check.py deploy/grafana/dfs.json docs/operations/examples/alerts.yml "$dir"
