#!/usr/bin/env bash
# From a fresh clone to a mounted cluster with a file copied in and out.
#
#   scripts/quickstart.sh [MOUNTPOINT] [--dir DIR]   builds, starts, mounts (default ./.dfs/mnt, data in ./.dfs)
#   scripts/quickstart.sh --s3 [...]                 the same with an S3 gateway, which it also adds to a running cluster
#   scripts/quickstart.sh --down [--dir DIR]         unmounts and stops; the data stays
#
# The script is idempotent: processes that are already running are left alone.
. "$(dirname "$0")/lib/common.sh"

dir=$ROOT/.dfs
mount=
down=
s3=
while [ $# -gt 0 ]; do
    case $1 in
    --down) down=1 ;;
    --s3) s3=1 ;;
    --dir) dir=${2:?--dir needs a directory} && shift ;;
    -h | --help) sed -n '2,8s/^# \{0,1\}//p' "$0" && exit ;;
    -*) die "unknown option $1; see $0 --help" ;;
    *) mount=$1 ;;
    esac
    shift
done
dir=$(realpath -m "$dir")
mount=$(realpath -m "${mount:-$dir/mnt}")

if [ -n "$down" ]; then
    "$BIN/dfsctl" dev down --dir "$dir"
    say "stopped; the data is still in $dir"
    exit
fi

say "Preparing this machine"
need_toolchain
can_mount || die "without FUSE there is nothing to mount; dfsctl dev up without --mount still works"

say "Building (the first time takes about 20 minutes of CPU time: 12 minutes on two cores)"
if [ -n "$s3" ]; then
    build_programs
else
    build
fi

say "Starting one metadata node, three storage nodes, a mount${s3:+, an S3 gateway} and the web console"
"$BIN/dfsctl" dev up --dir "$dir" --mount "$mount" ${s3:+--s3}

say "Copying real files in and out"
back=$(mktemp -d)
trap 'rm -rf "$back"' EXIT
tree=$mount/quickstart
mkdir -p "$tree"
# Remove the files of an earlier run, but nothing that the user has put there.
rm -rf "$tree/README.md" "$tree/docs" "$tree/dfsctl"
cp -a README.md docs "$tree"/
cp "$BIN/dfsctl" "$tree/dfsctl"
cp -a "$tree/." "$back"/
cmp "$BIN/dfsctl" "$back/dfsctl"
cmp README.md "$back/README.md"
diff -r docs "$back/docs"
count=$(find "$tree" -type f | wc -l)
size=$(du -sh --apparent-size "$tree" | cut -f1)
note "$count files, $size, copied in and out, and verified"
note "SHA-256 of README.md: $(getfattr --only-values -n user.dfs.sha256 "$tree/README.md" 2>/dev/null || sha256sum <"$tree/README.md" | cut -d' ' -f1)"

(. "$dir/env" && "$BIN/dfsctl" wait replicated --timeout 30s)

say "Your cluster is running"
console=$(. "$dir/env" && printf %s "${DFS_CONSOLE_URL:-off; start it with: dfsctl dev up --dir $dir --console}")
cat <<TEXT
    web console         $console
    your files          ls $mount
    cluster health      . $dir/env && dfsctl status
    kill a node         dfsctl dev kill storage-2 --dir $dir    (files stay readable and writable)
    restart the node    dfsctl dev start storage-2 --dir $dir
    stop everything     scripts/quickstart.sh --down --dir $dir
TEXT
if [ -n "$s3" ]; then
    endpoint=$(. "$dir/env" && printf %s "$AWS_ENDPOINT_URL")
    cat <<TEXT
    S3 gateway          $endpoint    (each top-level directory is a bucket; see docs/s3.md)
    use an S3 client    . $dir/env && aws s3 ls s3://quickstart/
TEXT
fi
