#!/usr/bin/env bash
# Runs the two commands of the README on the committed tree, in a new container that has nothing but a minimal system and
# this machine's Rust toolchain. That finds whatever works only because of something that was installed here by hand.
# Like the usual `docker run`, the container has no FUSE and may not mount anything.
#
#   scripts/suites/fresh-machine.sh
. "$(dirname "$0")/../lib/common.sh"
. scripts/lib/base-image.sh

need_toolchain
need_pkg git git
need can_use_docker
find_base

# The network and the trusted certificates are this machine's, so that the same package mirrors answer.
certificates=/etc/ssl/certs/ca-certificates.crt
# The tree is in a volume of its own, because the compiler is slow on some storage drivers of Docker.
tree="/root/my projects/dfs"
git archive HEAD | docker run --rm --init --interactive --network host \
    --volume "$(rustc --print sysroot):/opt/rust:ro" --volume "$certificates:$certificates:ro" \
    --env PATH=/opt/rust/bin:/usr/sbin:/usr/bin:/sbin:/bin --volume "$tree" --workdir "$tree" "$base" \
    bash -ec 'tar --extract --no-same-owner; scripts/quickstart.sh; scripts/quickstart.sh --down; scripts/test.sh'
