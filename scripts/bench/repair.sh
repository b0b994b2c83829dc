# shellcheck shell=bash disable=SC2154,SC2034 # scripts/bench.sh sets and reads the variables
# Re-replication: one metadata node, four storage nodes, three replicas, and one storage node dies. The time runs from
# the moment the node is declared dead until every chunk has three replicas again. Sourced by scripts/bench.sh.

supported_systems=(dfs-default moosefs)
default_systems=(dfs-default)
export BENCH_SERVERS=4 BENCH_REPAIR=1

# Ends the process that keeps the chunks in the page cache.
unlock_pages() {
    [ -z "$helper" ] || { kill "$helper" && wait "$helper"; } 2>/dev/null || true
    helper=
}

# settle PATTERN: ensures that the written data is on the disk and, with --warm, that the files of chunks, whose names
# match PATTERN, are in the page cache until `unlock_pages`. Otherwise a system that bypasses the page cache when it writes
# would have to read everything back from the disk that it is writing to. They are locked there, because some virtual
# machines give back pages that were not used for seconds.
settle() {
    drop_page_cache
    [ -n "$warm" ] || return 0
    local locked
    exec {locked}< <(
        exec python3 - "$base/fs" "$1" <<'P'
import ctypes, mmap, pathlib, signal, sys
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_ssize_t
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
for path in (path for pattern in sys.argv[2].split() for path in pathlib.Path(sys.argv[1]).rglob(pattern)):
    # Not with the module mmap, which keeps a descriptor for each file.
    with open(path, "rb") as file:
        size = path.stat().st_size
        at = libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), 0)
        if at == -1 or libc.mlock(ctypes.c_void_p(at), ctypes.c_size_t(size)) != 0:
            raise OSError(ctypes.get_errno(), "cannot lock", str(path))
print("locked", flush=True)
signal.pause()
P
    )
    helper=$!
    read -r -u "$locked" || die "the chunks do not fit into memory: use fewer files, or leave out --warm"
    exec {locked}<&-
}

# fill DIR: writes the same data for each system.
fill() {
    python3 - "$1" "$files" "$small_files" <<'P'
import os, random, sys
root, files, small = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
noise = random.Random(1).randbytes(64 << 20)
def put(path, data):
    with open(path, "wb") as f:
        f.write(data)
        os.fsync(f.fileno())
for i in range(files):
    put(f"{root}/large-{i}", noise[i:] + noise[:i])
sizes = random.Random(2)
for i in range(small):
    at = sizes.randrange(60 << 20)
    if i % 500 == 0:
        os.mkdir(f"{root}/d{i // 500}")
    put(f"{root}/d{i // 500}/small-{i}", noise[at : at + sizes.randrange(4 << 10, 64 << 10)])
P
    sync
}

repair_dfs() {
    # shellcheck disable=SC1091 # written by dev up
    . "$dir/cluster/env"
    "$BIN/dfsctl" wait replicated --quiet --timeout 5m >/dev/null
    settle '*.chunk *.seg'
    local killed=$EPOCHREALTIME verb=kill
    [ "$signal" = KILL ] || verb=pause
    "$BIN/dfsctl" dev $verb storage-1 --dir "$dir/cluster" >/dev/null
    python3 - "$dir/cluster" "$signal" "$killed" <<'P' | tee -a "$base/results"
import datetime, glob, json, re, sys, time
home, signal, killed = sys.argv[1:]
logs = glob.glob(home + "/**/meta-1*.log", recursive=True) or sys.exit("no log of meta-1 below " + home)
def at(text):
    found = None
    for line in open(logs[0], errors="replace"):
        line = re.sub(r"\x1b\[[0-9;]*m", "", line)
        if text in line:
            found = line
    if found is None:
        return None, ""
    stamp = re.match(r"\S+", found).group(0).replace("Z", "+00:00")
    return datetime.datetime.fromisoformat(stamp).timestamp(), found
begun = float(killed)
while True:
    dead, _ = at("storage node is dead")
    done, line = at("repair complete")
    if dead and done and done > dead:
        break
    if time.time() - begun > 600:
        sys.exit("no full replication within 10 minutes")
    time.sleep(0.05)
copies, bytes_ = (int(re.search(key + r"=(\d+)", line).group(1)) for key in ("replicas", "bytes"))
took = done - dead
print(json.dumps(dict(fs="dfs", signal=signal, copies=copies, mb=round(bytes_ / 1e6, 1), seconds=round(took, 2),
                      mb_s=round(bytes_ / 1e6 / took, 1), copies_s=round(copies / took, 1), from_failure_s=round(done - begun, 2))))
P
}

repair_moosefs() {
    sleep 5
    settle 'chunk_*.mfs'
    # Choose the server whose share is closest to a quarter of the data, because that is the share of each dfs node.
    local server pid
    server=$(for i in 1 2 3 4; do du -s "$dir/server$i/chunks" | sed "s/\\s.*/ $i/"; done |
        awk '{ held[$2] = $1; all += $1 }
             END { for (i in held) { off = held[i] - all / 4; off *= off; if (!best || off < least) { best = i; least = off } } print best }')
    pid=$(pgrep -f "mfschunkserver -c $dir/etc/server$server.cfg" | head -n 1)
    python3 - "$pid" "$signal" "$dir" "$server" <<'P' | tee -a "$base/results"
import json, os, re, signal, sys, time
pid, name, base, gone = int(sys.argv[1]), sys.argv[2], sys.argv[3], int(sys.argv[4])
# An incomplete replica has the version 0.
file = re.compile(r"chunk_([0-9A-F]{16})_([0-9A-F]{8})\.mfs$")
def chunks(server):
    for i in range(256):
        folder = f"{base}/server{server}/chunks/{i:02X}"
        if os.path.isdir(folder):
            for entry in os.scandir(folder):
                found = file.match(entry.name)
                if found and found.group(2) != "00000000":
                    yield found.group(1), entry.path
lost = dict(chunks(gone))
size = sum(os.path.getsize(path) for path in lost.values())
# Three servers are left for three replicas.
def whole():
    return all(lost.keys() <= {chunk for chunk, _ in chunks(server)} for server in range(1, 5) if server != gone)
log = open(f"{base}/master.log", errors="replace")
log.seek(0, os.SEEK_END)
start = time.monotonic()
os.kill(pid, getattr(signal, "SIG" + name))
begun, output = None, ""
while True:
    output += log.read()
    t = time.monotonic() - start
    if begun is None and "chunkserver disconnected" in output:
        begun = t
    if begun is not None and whole():
        break
    if t > 600:
        sys.exit("no full replication within 10 minutes")
    time.sleep(0.05)
took = t - begun
print(json.dumps(dict(fs="moosefs", signal=name, copies=len(lost), mb=round(size / 1e6, 1), seconds=round(took, 2),
                      mb_s=round(size / 1e6 / took, 1), copies_s=round(len(lost) / took, 1), from_failure_s=round(t, 2))))
P
}

run_benchmark() {
    local run system reversed
    [ "$scale" = full ] || files=1
    for run in $(seq "$runs"); do
        say "run $run: $files files of 64 MiB, $small_files of 4 to 64 KiB, SIG$signal"
        reversed=()
        for system in "${systems[@]}"; do
            # Space for four replicas of the data, plus half as much again, which the servers keep free.
            start_system "$system" $((8 + files / 2)) "$place"
            fill "$dir/mnt"
            "repair_${system%-default}"
            unlock_pages
            stop_system
            reversed=("$system" "${reversed[@]}")
        done
        # Alternate the order, because a disk may be slower after an earlier run.
        systems=("${reversed[@]}")
    done

    say "minimum, median and maximum of $runs runs"
    python3 - "$base/results" <<'P'
import json, statistics, sys
results = [json.loads(line) for line in open(sys.argv[1])]
for fs in sorted({result["fs"] for result in results}):
    for key in ("seconds", "mb_s", "from_failure_s"):
        samples = [result[key] for result in results if result["fs"] == fs and key in result]
        if samples:
            print(f"    {fs:8} {key:15} {min(samples):8.2f} {statistics.median(samples):8.2f} {max(samples):8.2f}")
P
}
