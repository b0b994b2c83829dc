#!/usr/bin/env bash
# Builds the fuzz targets in tests/fuzz/ and runs them concurrently with libFuzzer. Not part of CI.
#
#   scripts/suites/fuzz.sh [SECONDS=600] [TARGET...]     targets: rpc, http, wal, segment, footer; default: all
#
# Logs, corpora and failing inputs are kept in target/fuzz. To repeat a failure, run the command that is printed.
. "$(dirname "$0")/../lib/common.sh"

seconds=${1:-600}
[ $# -eq 0 ] || shift
[ $# -gt 0 ] && targets=("$@") || targets=(rpc http wal segment footer)
[[ $seconds =~ ^[1-9][0-9]*$ ]] || die "cannot use '$seconds' as the duration: give a number of seconds"
bins=()
for target in "${targets[@]}"; do
    [ -f "tests/fuzz/src/bin/$target.rs" ] || die "cannot find the fuzz target '$target': see tests/fuzz/src/bin"
    bins+=(--bin "$target")
done
# libfuzzer-sys compiles libFuzzer from source.
need_pkg c++ g++

say "building"
out=$TARGET/fuzz
host=$(rustc --print host-tuple)
# Coverage instrumentation without a sanitizer works on stable Rust. With --target, build scripts are not instrumented.
flags="--cfg fuzzing -Cpasses=sancov-module"
for option in level=4 inline-8bit-counters pc-table trace-compares; do
    flags+=" -Cllvm-args=-sanitizer-coverage-$option"
done
RUSTFLAGS=$flags cargo build --manifest-path tests/fuzz/Cargo.toml --target "$host" \
    --target-dir "$out" "${bins[@]}"

# The targets http, wal and segment sync files, which costs nothing in memory.
scratch=$(mktemp -d -p /dev/shm)
declare -A pids
leave() {
    kill "${pids[@]}" 2>/dev/null || true
    rm -rf "$scratch"
}
trap leave EXIT

say "fuzzing for $seconds s"
for target in "${targets[@]}"; do
    corpus=$out/corpus/$target
    mkdir -p "$corpus"
    options=()
    # The target also limits its heap, which -malloc_limit_mb can do only with a sanitizer.
    [ "$target" != http ] || options=(-rss_limit_mb=1024 -dict=tests/fuzz/http.dict)
    DFS_FUZZ_CORPUS=$corpus TMPDIR=$scratch "$out/$host/debug/$target" "$corpus" -max_total_time="$seconds" \
        -max_len=4096 -len_control=10 -timeout=30 -artifact_prefix="$out/$target-" "${options[@]}" \
        >"$out/$target.log" 2>&1 &
    pids[$target]=$!
done

failures=0
for target in "${targets[@]}"; do
    if wait "${pids[$target]}"; then
        note "$target: $(grep DONE "$out/$target.log")"
    else
        failures=$((failures + 1))
        note "$target FAILED; see $out/$target.log"
        note "repeat: $out/$host/debug/$target $(sed -n 's/.*Test unit written to //p' "$out/$target.log")"
    fi
    unset "pids[$target]"
done
[ "$failures" = 0 ] || die "$failures fuzz targets failed"
