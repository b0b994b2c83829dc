#!/usr/bin/env bash
# Cargo runs rustc through this script (.cargo/config.toml). In the profile `gate`, it compiles test executables without
# optimization, which a profile cannot express. The libraries and programs that the tests use stay optimized. Optimizing
# a crate a second time for its unit tests takes longer than running them unoptimized.
# It needs bash: dash drops variables such as CARGO_BIN_EXE_dfs-csi from the environment.
case " $* " in
*" --test "*"/gate/deps "*) exec "$@" -C opt-level=0 ;;
*) exec "$@" ;;
esac
