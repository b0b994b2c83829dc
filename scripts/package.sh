#!/usr/bin/env bash
# Builds the Debian packages dfs-client, dfs-meta, dfs-storage and dfs-s3, and a tarball of their files and dfs-csi, into target/debian.
#
#   scripts/package.sh             build the programs (BUILD_PROFILE, default dist) and package them
#   scripts/package.sh --bin DIR   package dfsctl, mount-dfs, dfs-meta, dfs-storage, dfs-s3 and dfs-csi from DIR
#
# The packages require the C library of this machine or a newer one, so build them on the oldest release that you deploy.
# DEBFULLNAME and DEBEMAIL name the maintainer. deploy/Dockerfile builds an image from the tarball.
: "${BUILD_PROFILE:=dist}"
. "$(dirname "$0")/lib/common.sh"

usage() { sed -n '2,8s/^# \{0,1\}//p' "$0"; }

bin=
case $#:${1:-} in
0:) ;;
2:--bin) bin=$(cd "$OLDPWD" && realpath -e "$2") ;;
1:-h | 1:--help) usage && exit ;;
*) usage >&2 && exit 2 ;;
esac

need_toolchain
need_pkg dpkg-shlibdeps dpkg-dev
need_pkg strip binutils
need_pkg xz xz-utils
need_cargo_tool cargo-deb cargo-deb@3.8.0

if [ -z "$bin" ]; then
    say "Building the programs"
    build_programs --locked
    bin=$BIN
fi

out=$TARGET/debian
# cargo-deb's target directory. The asset paths "target/release/..." in the manifests refer to $stage.
work=$TARGET/package
stage=$work/release
maintainer="${DEBFULLNAME:-The dfs authors} <${DEBEMAIL:-dfs@example.org}>"
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
umask 022

# package NAME CRATE PROGRAM...: builds the package that the manifest of CRATE describes.
package() {
    local name=$1 crate=$2 share=$stage/share/$1 program
    shift 2
    say "Packaging $name"
    for program in "$@"; do
        [ -x "$bin/$program" ] || die "cannot package $bin/$program: it is not an executable file"
        strip --remove-section=.comment -o "$stage/$program" "$bin/$program"
        "$stage/$program" --generate-manual "$share"
    done
    mkdir -p "$share/doc/$name"
    cp CHANGELOG.md "$share/doc/$name/changelog"
    cat >"$share/doc/$name/changelog.Debian" <<CHANGELOG
$name ($version-1) unstable; urgency=medium

  * Package dfs $version. The changes are listed in changelog.gz.

 -- $maintainer  $(date -uR -d "@$SOURCE_DATE_EPOCH")
CHANGELOG
    gzip -9n "$share"/man/man?/* "$share/doc/$name"/changelog*
    CARGO_TARGET_DIR=$work cargo deb --quiet --package "$crate" --no-build --no-strip --fast --compress-system \
        --maintainer "$maintainer" --output "$out/"
}

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
rm -rf "$work" "$out"
mkdir -p "$stage" "$out"
package dfs-client dfsctl dfsctl mount-dfs
package dfs-meta dfs-meta dfs-meta
package dfs-storage dfs-storage dfs-storage
package dfs-s3 dfs-s3 dfs-s3

say "Creating the tarball"
for deb in "$out"/*.deb; do dpkg-deb --extract "$deb" "$work/root"; done
cp LICENSE-APACHE LICENSE-MIT "$work/root/usr/share/doc/dfs-client/"
# The CSI driver runs only in containers, so it has no package.
strip --remove-section=.comment -o "$work/root/usr/bin/dfs-csi" "$bin/dfs-csi"
# Where /usr/sbin is a link to /usr/bin, extracting the symbolic link would replace the program that it points to.
ln -f "$work/root/usr/bin/mount.dfs" "$work/root/usr/sbin/mount.dfs"
mv "$work/root/usr" "$work/dfs-$version"
tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
    -czf "$out/dfs-$version-linux-$(uname -m).tar.gz" "dfs-$version"

say "Done"
du -h "$out"/*
