#!/usr/bin/env bash
# Runs the deterministic simulation: whole clusters with faults, in virtual time. Each run is determined by its seed.
#
#   scripts/suites/sim.sh [N=500] [--from SEED] [--jobs J]     seeds SEED to SEED+N-1, J at a time (default: one per processor)
#   scripts/suites/sim.sh --reproduce SEED                     a single seed, with a trace of everything that happens
#
# Exit code 0: all guarantees held. 3: some were violated; each violation is reported with its seed.
: "${BUILD_PROFILE:=checked}"
. "$(dirname "$0")/../lib/common.sh"

need_toolchain
# In the profile dev, `build` includes the simulation and saves compiling the gateway.
if [ "$BUILD_PROFILE" = dev ]; then build --quiet; else build_all --quiet; fi
case " $* " in
*" --reproduce "* | *" --only "* | *" --jobs "*) exec "$BIN/sim" "$@" ;;
*) exec "$BIN/sim" --jobs "$(nproc)" "$@" ;;
esac
