# shellcheck shell=bash
# The base image for containers that run programs built on this machine. To be sourced after common.sh.

release() { (. /etc/os-release && printf '%s %s' "$ID" "${VERSION_CODENAME:-}"); }

# Sets `base` to an image of this machine's release, so that the programs find the C library that they were built with: a
# local image if there is one, else a pulled one, else one created with debootstrap.
find_base() {
    local id codename name
    read -r id codename <<<"$(release)"
    case $id in
    debian | ubuntu) [ -n "$codename" ] || die "/etc/os-release names no release" ;;
    *) die "this machine runs $id: images are made on Debian or Ubuntu only, whose C library the image then has" ;;
    esac
    for name in "$id:$codename-slim" "$id:$codename" "dfs-base:$codename"; do
        ! docker image inspect "$name" >/dev/null 2>&1 || { base=$name && return; }
    done
    for name in "$id:$codename-slim" "$id:$codename"; do
        ! timeout 90 docker pull -q "$name" >/dev/null 2>&1 || { base=$name && return; }
    done
    base=dfs-base:$codename
    make_base "$codename"
}

# Prints the mirror that apt uses on this machine for the main archive of this release.
# shellcheck disable=SC2016 # the dollars are for apt-get
mirror() {
    apt-get indextargets --format '$(SITE) $(CODENAME) $(COMPONENT)' 'Created-By: Packages' 2>/dev/null |
        awk -v codename="$1" '$2 == codename && $3 == "main" { print $1; exit }'
}

make_base() {
    local codename=$1 tarball=$TARGET/cache/base-$1.tar root url
    say "Cannot find or pull a $codename image: creating one with debootstrap (once)"
    if [ ! -s "$tarball" ]; then
        need_pkg debootstrap debootstrap
        url=$(mirror "$codename")
        mkdir -p "$(dirname "$tarball")"
        root=$(mktemp -d)
        as_root debootstrap --variant=minbase "$codename" "$root" ${url:+"$url"} >"$tarball.log" 2>&1 ||
            die "debootstrap failed: $(tail -n 3 "$tarball.log")"
        as_root rm -rf "$root/var/cache/apt" "$root/var/lib/apt/lists" "$root/usr/share/doc" "$root/usr/share/man"
        as_root tar -C "$root" -c . >"$tarball.new"
        mv "$tarball.new" "$tarball"
        as_root rm -rf "$root"
    fi
    docker import "$tarball" "$base" >/dev/null
}
