#!/usr/bin/env bash
# Builds the Debian packages dfs-client, dfs-meta, dfs-storage and dfs-s3, and a tarball of their files and dfs-csi, into target/debian.
# On a machine without dpkg, it builds only the tarball.
#
#   scripts/package.sh             build the programs (BUILD_PROFILE, default dist) and package them
#   scripts/package.sh --bin DIR   package dfsctl, mount-dfs, dfs-meta, dfs-storage, dfs-s3 and dfs-csi from DIR
#
# The packages require the C library of this machine or a newer one, so build them on the oldest release that you deploy.
# DEBFULLNAME and DEBEMAIL name the maintainer. deploy/Dockerfile builds an image from the tarball.
: "${BUILD_PROFILE:=dist}"
. "$(dirname "$0")/lib/common.sh"

usage() { sed -n '2,9s/^# \{0,1\}//p' "$0"; }

bin=
case $#:${1:-} in
0:) ;;
2:--bin) bin=$(cd "$OLDPWD" && realpath -e "$2") ;;
1:-h | 1:--help) usage && exit ;;
*) usage >&2 && exit 2 ;;
esac

need_pkg strip binutils
if have dpkg; then
    need_toolchain
    need_pkg dpkg-shlibdeps dpkg-dev
    need_pkg xz xz-utils
    need_cargo_tool cargo-deb cargo-deb@3.8.0
else
    note "this machine has no dpkg, so only the tarball is built"
fi

if [ -z "$bin" ]; then
    need_toolchain
    say "Building the programs"
    build_programs --locked
    bin=$BIN
fi

out=$TARGET/debian
# cargo-deb's target directory. The asset paths "target/release/..." in the manifests refer to $stage.
work=$TARGET/package
stage=$work/release
# The files of the tarball.
root=$work/root
maintainer="${DEBFULLNAME:-The dfs authors} <${DEBEMAIL:-dfs@example.org}>"
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
umask 022
shopt -s globstar

# install_assets DIRECTORY: copies the assets in DIRECTORY/Cargo.toml to $root, as cargo-deb does. Each is on one line.
install_assets() {
    local line source destination mode file
    local copy='^ *\["([^"]+)", "([^"]+)", "([0-7]+)"\],$' link='^ *\{ dest = "([^"]+)", link_name = "([^"]+)" \},$'
    while IFS= read -r line; do
        if [[ $line =~ $link ]]; then
            mkdir -p "$root/${BASH_REMATCH[1]%/*}"
            ln -s "${BASH_REMATCH[2]}" "$root/${BASH_REMATCH[1]}"
            continue
        fi
        [[ $line =~ $copy ]] || die "cannot read this asset in $1/Cargo.toml: $line"
        source=${BASH_REMATCH[1]} destination=$root/${BASH_REMATCH[2]} mode=${BASH_REMATCH[3]}
        case $source in
        target/release/*) source=$stage/${source#target/release/} ;;
        *) source=$1/$source ;;
        esac
        compgen -G "$source" >/dev/null || die "cannot package $source: no file matches"
        while IFS= read -r file; do
            [ -f "$file" ] || continue
            case $source:$destination in
            */\*\*/*) install -D -m "$mode" "$file" "$destination${file#"${source%%\*\**}"}" ;;
            */) install -D -m "$mode" -t "$destination" "$file" ;;
            *) install -D -m "$mode" "$file" "$destination" ;;
            esac
        done < <(compgen -G "$source")
    done < <(sed -n '/^assets = \[$/,/^\]$/{/^ *[[{]/p}' "$1/Cargo.toml")
}

# package NAME DIRECTORY PROGRAM...: collects the files that the manifest in DIRECTORY lists, and builds their package.
package() {
    local name=$1 directory=$2 share=$stage/share/$1 program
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
    install_assets "$directory"
    have dpkg || return 0
    CARGO_TARGET_DIR=$work cargo deb --quiet --package "${directory##*/}" --no-build --no-strip --fast \
        --compress-system --maintainer "$maintainer" --output "$out/"
}

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
rm -rf "$work" "$out"
mkdir -p "$stage" "$out"
package dfs-client dfsctl dfsctl mount-dfs
package dfs-meta dfs-meta dfs-meta
package dfs-storage dfs-storage dfs-storage
package dfs-s3 crates/dfs-s3 dfs-s3

say "Creating the tarball"
if have dpkg; then
    for deb in "$out"/*.deb; do dpkg-deb --extract "$deb" "$work/extracted"; done
    diff --recursive --brief --no-dereference "$work/extracted" "$root" || die "the tarball and the packages differ"
fi
cp LICENSE-APACHE LICENSE-MIT "$root/usr/share/doc/dfs-client/"
# The CSI driver runs only in containers, so it has no package.
strip --remove-section=.comment -o "$root/usr/bin/dfs-csi" "$bin/dfs-csi"
# Where /usr/sbin is a link to /usr/bin, extracting the symbolic link would replace the program that it points to.
ln -f "$root/usr/bin/mount.dfs" "$root/usr/sbin/mount.dfs"
mv "$root/usr" "$work/dfs-$version"
tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
    -czf "$out/dfs-$version-linux-$(uname -m).tar.gz" "dfs-$version"

say "Done"
du -h "$out"/*
