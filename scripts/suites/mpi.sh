#!/usr/bin/env bash
# Runs MPI jobs whose ranks share files through two mounts, with Open MPI and with MPICH: plain MPI-IO, and parallel HDF5
# on top of it. This tests the recipe in docs/operations/mounts.md.
#
#   scripts/suites/mpi.sh
. "$(dirname "$0")/../lib/common.sh"

implementations=(openmpi mpich)

need can_mount
need_toolchain
need_pkg mpirun.openmpi openmpi-bin
need_pkg mpirun.mpich mpich
for implementation in "${implementations[@]}"; do
    need_pkg "h5pcc.$implementation" "libhdf5-$implementation-dev"
done
build --quiet --locked

dir=$(mktemp -d)
leave() {
    local host
    for host in 0 1; do
        ! is_mounted "$dir/host-$host" || umount "$dir/host-$host" 2>/dev/null || fusermount3 -uz "$dir/host-$host"
    done
    "$BIN/dfsctl" dev down --dir "$dir/cluster" >/dev/null 2>&1 || true
    rm -rf --one-file-system "$dir"
}
trap leave EXIT

"$BIN/dfsctl" dev up --no-console --dir "$dir/cluster" >/dev/null
# shellcheck source=/dev/null
. "$dir/cluster/env"
for host in 0 1; do
    mkdir "$dir/host-$host"
    "$BIN/mount.dfs" dfs:/ "$dir/host-$host" -o "log_file=$dir/host-$host.log"
done

export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
for implementation in "${implementations[@]}"; do
    # The compiler wrapper leaves an object file in the working directory.
    (cd "$dir" && "h5pcc.$implementation" -shlib -Wall -Werror -o job "$ROOT/scripts/suites/mpi/shared_files.c")
    case $implementation in
    # There may be fewer cores than ranks.
    openmpi) options=(--oversubscribe --bind-to none --mca mpi_yield_when_idle 1) ;;
    mpich) options=(-hosts localhost) ;;
    esac
    mkdir "$dir/host-0/$implementation"
    # The job uses relative paths, so the working directory of a rank selects its mount.
    # shellcheck disable=SC2016 # for the shell of each rank
    ranks=(-np 4 sh -c 'cd "$0/host-$((${OMPI_COMM_WORLD_RANK:-$PMI_RANK} % 2))/$1" && exec "$0/job"' "$dir" "$implementation")
    timeout -k 10 300 "mpirun.$implementation" "${options[@]}" "${ranks[@]}" </dev/null || die "the job has failed with $implementation"
    note "$implementation: every rank has read what the others wrote"
done
