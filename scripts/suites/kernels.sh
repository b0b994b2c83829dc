#!/usr/bin/env bash
# Runs the cluster tests of the mount's guarantees on older kernels: those of Debian 11 (5.10) and Debian 12 (6.1). Each
# boots in QEMU with this machine's files as its read-only root, and the clusters run in the guest. Needs an x86-64 machine
# and a Debian mirror, but neither KVM nor root.
#
#   scripts/suites/kernels.sh [VERSION [TEST...]]     default: both kernels, and the tests below
. "$(dirname "$0")/../lib/common.sh"

declare -A release_of=([5.10]=bullseye [6.1]=bookworm)
versions=(5.10 6.1)
# Filters for the tests whose outcome depends on how the kernel caches names, attributes and pages, or ends a mount.
tests=(open_files:: open_model:: new_files:: rewrites:: mapped:: coherence:: rename:: linearizability::
    main_job::files_on_a_mount hangs::blocked_processes hangs::df_ls hangs::hung_or_dead_mount hangs::killed_mount hangs::status_socket)
# This one has nothing to do with the kernel, and a step of it takes longer than its timeout in an emulator.
excluded=open_files::commit_that_advances
[ $# -lt 1 ] || versions=("$1")
[ $# -lt 2 ] || tests=("${@:2}")

# download_kernel VERSION DIRECTORY: unpacks the kernel package of a Debian release, without installing it.
download_kernel() {
    local apt=$dir/apt-$1 keyring=/usr/share/keyrings/debian-archive-keyring.gpg package
    [ -e $keyring ] || install_pkg debian-archive-keyring
    mkdir -p "$apt"/{etc/apt/preferences.d,var/lib/apt/lists/partial,var/cache/apt}
    echo "deb [arch=amd64 signed-by=$keyring] http://deb.debian.org/debian ${release_of[$1]} main" >"$apt/etc/apt/sources.list"
    local options=(-q=2 -o "Dir=$apt" -o Dir::State::status=/dev/null -o "APT::Sandbox::User=$(id -un)")
    apt-get "${options[@]}" update
    package=$(apt-cache "${options[@]}" show linux-image-amd64 | sed -n 's/^Depends: \(linux-image-[^ ,]*\).*/\1/p')
    (cd "$apt" && apt-get "${options[@]}" download "$package")
    rm -rf "$2.partial"
    mkdir -p "$2.partial"
    dpkg-deb --extract "$apt"/*.deb "$2.partial"
    depmod --basedir "$2.partial" "${package#linux-image-}"
    mv "$2.partial" "$2"
}

# Prints the program that the guest runs once it has its root.
guest_program() {
    printf 'export PATH=%q DFS_TEST_PROGRAMS=%q TMPDIR=/run/tmp\n' "$PATH" "$BIN"
    # The model test and the followers of a growing file would run for hours in an emulator.
    echo 'export DFS_TEST_CASES=4'
    printf 'cd %q; outcome=passed\n' "$ROOT/tests"
    local filter
    for filter in "${tests[@]}"; do
        printf '%q --test-threads 1 --skip %q %q || outcome=failed\n' "$test_program" $excluded "$filter"
    done
    # shellcheck disable=SC2016 # for the guest
    echo 'echo "the tests have $outcome"'
}

# make_initramfs KERNEL_DIRECTORY: prints an archive that mounts this machine's root, and runs the guest program in it.
make_initramfs() {
    local tree=$dir/initramfs-${1##*/} modules=(virtio_pci 9pnet_virtio 9p fuse bridge veth) release
    release=$(ls "$1/lib/modules")
    mkdir -p "$tree/bin" "$tree/root"
    cp /usr/bin/busybox "$tree/bin"
    modprobe --dirname "$1" --set-version "$release" --all --show-depends "${modules[@]}" |
        sed -n 's/^insmod .*\/\(lib\/modules\/.*\.ko\) *$/\1/p' | sort -u | (cd "$1" && xargs cp --parents -t "$tree")
    cp "$1/lib/modules/$release/modules.dep" "$tree/lib/modules/$release"
    guest_program >"$tree/tests.sh"
    cat >"$tree/init" <<INIT
#!/bin/busybox sh
/bin/busybox --install -s /bin
set -e
modprobe -a ${modules[*]}
ip link set lo up
mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=262144 root /root
mount -t proc proc /root/proc
mount -t sysfs sysfs /root/sys
mount -t fusectl fusectl /root/sys/fs/fuse/connections
mount -t devtmpfs devtmpfs /root/dev
ln -s /proc/self/fd /root/dev/fd
mount -t tmpfs tmpfs /root/run
mkdir -m 1777 /root/run/tmp
cp /tests.sh /root/run
# The kernel panics when this process ends, which stops QEMU.
exec switch_root /root /bin/bash /run/tests.sh
INIT
    chmod +x "$tree/init"
    (cd "$tree" && find . | cpio --create --format newc --quiet)
}

PATH=$PATH:/usr/sbin:/sbin
for version in "${versions[@]}"; do
    [ -n "${release_of[$version]:-}" ] || die "unknown kernel $version; choose one of ${!release_of[*]}"
done
[ "$(uname -m)" = x86_64 ] || die "the guest runs this machine's programs, which must be for x86-64"
need_toolchain
need_pkg qemu-system-x86_64 qemu-system-x86
need_pkg modprobe kmod
need_pkg cpio cpio
# The initramfs has no shared libraries.
dpkg --status busybox-static >/dev/null 2>&1 || install_pkg busybox-static
build_all --quiet --locked
test_program=$(cargo test --workspace --locked --test cluster --no-run 2>&1 | sed -n 's/^ *Executable .* (\(.*\))$/\1/p')
test_program=$(realpath "$test_program")

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
for version in "${versions[@]}"; do
    say "Linux $version"
    kernel=$TARGET/kernels/$version
    [ -d "$kernel" ] || download_kernel "$version" "$kernel"
    make_initramfs "$kernel" >"$dir/initramfs.cpio"
    # KVM would be faster, but in some virtual machines it is offered and then hangs the guest.
    # With -icount, the guest's clock advances by one nanosecond for each instruction, however slow or busy this machine is.
    # By the real clock, the emulated servers would miss their heartbeats, and the tests would fail with timeouts.
    # With norandmaps, all processes of a program have the same addresses, which makes the emulation faster.
    timeout -k 10 3h qemu-system-x86_64 -accel tcg -icount shift=0 -cpu Westmere -smp 1 -m 4G \
        -nodefaults -display none -serial stdio -no-reboot \
        -kernel "$kernel"/boot/vmlinuz-* -initrd "$dir/initramfs.cpio" \
        -append 'console=ttyS0 loglevel=0 panic=-1 mitigations=off norandmaps' \
        -virtfs local,path=/,mount_tag=root,readonly=on,security_model=none,multidevs=remap </dev/null |
        sed --unbuffered 's/\r//g' | tee "$dir/console"
    grep -qx 'the tests have passed' "$dir/console" || die "the tests have not passed on Linux $version"
done
