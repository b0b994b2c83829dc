# shellcheck shell=bash disable=SC2154,SC2034 # scripts/bench.sh sets and reads the variables
# Everyday tools on a source tree: tar, ls -lR, du, find, rsync and rm. Sourced by scripts/bench.sh.
#
# The tree is the sources of dfs's dependencies, twice: some 23,000 files. It is on an 8 GiB RAM disk, to measure the
# systems and not the disk. Each result is one run of the tool, in seconds; for tar it is the median over the copies.

supported_systems=("${all_systems[@]}" ext4)
default_systems=(dfs-default ext4)

# Creates the tree and its archive, and sets `entries`.
create_tree() {
    local sources=${CARGO_HOME:-$HOME/.cargo}/registry/src
    [ "$scale" = full ] || sources=$ROOT/docs
    [ -d "$sources" ] || die "$sources is missing: build dfs first, with its dependencies from crates.io"
    mkdir -p "$base/tree"
    cp -a "$sources" "$base/tree/a"
    cp -a "$sources" "$base/tree/b"
    tar -C "$base" -cf "$base/tree.tar" tree
    entries=$(find "$base/tree" | wc -l)
    note "$(find "$base/tree" -type f | wc -l) files, $entries entries, $(du -sh "$base/tree" | cut -f1)"
}

# timed NAME COMMAND...: runs the command and records its duration in seconds.
timed() {
    local name=$1 begin end
    shift
    begin=${EPOCHREALTIME/./}
    "$@" >"$base/out" 2>"$base/err" || die "$name: $(tail -n 3 "$base/err")"
    end=${EPOCHREALTIME/./}
    printf '%s\t%s\n' "$name" "$(awk -v us=$((end - begin)) 'BEGIN { printf "%.2f", us / 1e6 }')" | tee -a "$results"
}

measure() {
    local mount=$dir/mnt i
    for i in $(seq "$copies"); do
        mkdir "$mount/$i"
        timed "tar x, $((entries / 1000))k entries" tar -C "$mount/$i" -xf "$base/tree.tar"
    done
    remount_system
    timed "ls -lR, $((entries * copies / 1000))k entries, cold" ls -lR "$mount"
    timed "ls -lR, $((entries * copies / 1000))k entries, warm" ls -lR "$mount"
    timed "du -s, warm" du -s "$mount"
    timed "find -newer, warm" find "$mount" -newer "$base/tree.tar" -name '*.c'
    remount_system
    timed "tar c, $((entries / 1000))k entries, cold" tar -C "$mount/1" -cf "$base/out.tar" tree
    rm "$base/out.tar"
    timed "rsync -a of a tree that is there" rsync -a "$base/tree/" "$mount/1/tree/"
    timed "rm -r, $((entries / 1000))k entries" rm -r "$mount/1"
}

print_table() {
    local system files=()
    for system in "${systems[@]}"; do files+=("$base/$system.tsv"); done
    printf '| |'; printf ' %s | |' "${systems[@]}"; echo
    printf '|---|'; printf -- '---:|---:|%.0s' "${systems[@]}"; echo
    awk -F '\t' '
        function median(text,   n, v, i, j, t) {
            n = split(text, v, " ")
            for (i = 1; i < n; i++) for (j = i + 1; j <= n; j++) if (v[j] + 0 < v[i] + 0) { t = v[i]; v[i] = v[j]; v[j] = t }
            return v[int((n + 1) / 2)]
        }
        FNR == 1 { system_of = ++files }
        !($1 in known) { known[$1] = 1; order[++rows] = $1 }
        { values[$1, system_of] = values[$1, system_of] " " $2 }
        END {
            for (r = 1; r <= rows; r++) {
                line = "| " order[r] " |"
                own = median(values[order[r], 1])
                for (s = 1; s <= files; s++) {
                    value = median(values[order[r], s])
                    line = line sprintf(" %s | %s |", value, s == 1 || own == 0 ? "" : sprintf("%.2f", value / own))
                }
                print line
            }
        }' "${files[@]}"
}

run_benchmark() {
    local system
    need_pkg rsync rsync
    say "The tree"
    create_tree
    for system in "${systems[@]}"; do
        say "$system"
        results=$base/$system.tsv
        start_system "$system" 8 ram
        measure
        stop_system
    done
    say "Seconds (ratio: the system divided by ${systems[0]}; above 1, ${systems[0]} is faster)"
    print_table
}
