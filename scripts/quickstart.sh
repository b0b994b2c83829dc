#!/usr/bin/env bash
# From a fresh clone to a running cluster, with real files copied in and out. They go through a mount if this machine
# allows FUSE, and through dfsctl otherwise.
#
#   scripts/quickstart.sh [MOUNTPOINT] [--dir DIR]   builds, starts, mounts (default ./.dfs/mnt, data in ./.dfs)
#   scripts/quickstart.sh --s3 [...]                 the same with an S3 gateway, which it also adds to a running cluster
#   scripts/quickstart.sh --down [--dir DIR]         unmounts and stops; the data stays
#
# The script is idempotent: processes that are already running are left alone.
. "$(dirname "$0")/lib/common.sh"

# Prints the absolute form of a path from the command line. common.sh has left the caller's working directory.
absolute() { (cd "$OLDPWD" && realpath -m -- "$1"); }

# Prints a word so that a shell reads it back unchanged.
quote() { printf %q "$1"; }

dir=$ROOT/.dfs
mount=
down=
s3=
while [ $# -gt 0 ]; do
    case $1 in
    --down) down=1 ;;
    --s3) s3=1 ;;
    --dir) dir=$(absolute "${2:?--dir needs a directory}") && shift ;;
    -h | --help) sed -n '2,9s/^# \{0,1\}//p' "$0" && exit ;;
    -*) die "unknown option $1; see $0 --help" ;;
    *) mount=$(absolute "$1") ;;
    esac
    shift
done
if [ -z "$mount" ] && [ -f "$dir/env" ]; then
    # The mount point of the last run.
    # shellcheck source=/dev/null
    mount=$(. "$dir/env" && printf %s "${DFS_MOUNT:-}")
fi
mount=${mount:-$dir/mnt}
stop_command="$(quote "$ROOT/scripts/quickstart.sh") --down --dir $(quote "$dir")"

if [ -n "$down" ]; then
    [ -x "$BIN/dfsctl" ] || die "cannot stop the cluster: $BIN/dfsctl does not exist; run $0 first"
    "$BIN/dfsctl" dev down --dir "$dir"
    say "stopped; the data is still in $dir"
    exit
fi

say "Preparing this machine"
need_toolchain
mount_options=(--mount "$mount")
if ! can_mount; then
    note "there will be no mount, because that needs $LACKING"
    mount=
    mount_options=(--no-mount)
fi

say "Building (the first time takes about 12 minutes of CPU time)"
if [ -n "$s3" ]; then
    build_programs --locked
else
    build --locked
fi

say "Starting one metadata node, three storage nodes${mount:+, a mount}${s3:+, an S3 gateway} and the web console"
"$BIN/dfsctl" dev up --dir "$dir" "${mount_options[@]}" ${s3:+--s3}
# shellcheck source=/dev/null
. "$dir/env"

say "Copying real files in and out"
work=$(mktemp -d)
leave() {
    local code=$?
    rm -rf "$work"
    [ $code = 0 ] || printf 'error: the quickstart has not finished. The cluster is still running; stop it with\n    %s\n' "$stop_command" >&2
}
trap leave EXIT
trap 'exit 130' INT
mkdir "$work/original" "$work/copy"
cp -R README.md docs "$BIN/dfsctl" "$work/original"
# This replaces the files of an earlier run, and leaves alone what the user has put beside them.
if [ -n "$mount" ]; then
    mkdir -p "$mount/quickstart"
    cp -a "$work"/original/* "$mount/quickstart"
    cp -a "$mount/quickstart/." "$work/copy"
else
    "$BIN/dfsctl" upload -r --file "$work/original" --name /quickstart
    "$BIN/dfsctl" download -r --name /quickstart --out "$work/copy"
fi
(cd "$work/original" && find . -type f -exec sha256sum {} +) >"$work/checksums"
(cd "$work/copy" && sha256sum --check --quiet "$work/checksums") || die "the files that came back differ from the originals"
size=$(du -sh --apparent-size "$work/original" | cut -f1)
note "$(wc -l <"$work/checksums") files, $size, copied in and out; their SHA-256 checksums match"

"$BIN/dfsctl" wait replicated --timeout 2m

say "Your cluster is running"
# show LABEL TEXT
show() { printf '    %-19s %s\n' "$1" "$2"; }
enter=". $(quote "$dir/env") &&"
show "web console" "${DFS_CONSOLE_URL:-off; start it with: $enter dfsctl dev up --console}"
if [ -n "$mount" ]; then
    show "your files" "ls $(quote "$mount")"
else
    show "your files" "$enter dfsctl list --prefix /quickstart/README"
fi
show "cluster health" "$enter dfsctl status"
show "kill a node" "$enter dfsctl dev kill storage-2    # files stay readable and writable"
show "restart the node" "$enter dfsctl dev start storage-2"
show "stop everything" "$stop_command"
if [ -n "$s3" ]; then
    show "S3 gateway" "$AWS_ENDPOINT_URL    (each top-level directory is a bucket; see docs/s3.md)"
    show "use an S3 client" "$enter aws s3 ls s3://quickstart/"
fi

echo
note "By default a mount waits for the disks each time a file is closed. A tree of many small files goes in much faster with"
note "\`dfsctl upload -r --file DIR --name /DIR\`, or on a mount with \`-o write_behind\` (docs/operations/mounts.md)."
if [ -z "$mount" ]; then
    echo
    note "A mount needs $LACKING. On a host, run \`modprobe fuse\` and install the package fuse3. Start a"
    note "container with \`--device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined\`. Then run this script again."
fi
