#!/bin/sh
# rootfs.sh BINARY DIRECTORY: assembles the image's files from a polyfs binary and this machine's shell, ssh, libraries
# and public CA certificates. For another architecture, SYSROOT has those as unpacked Debian packages, EMULATOR runs its
# programs, and STRIP names its strip.
set -eu
umask 022
sysroot=${SYSROOT:-}
fail() {
    echo "rootfs.sh: $1" >&2
    exit 1
}
# Prints the libraries of these programs as ldd does, with paths relative to the sysroot.
list_libraries() {
    [ -n "$sysroot" ] || { ldd "$@"; return; }
    for program; do
        "$EMULATOR" -L "$sysroot" -E LD_TRACE_LOADED_OBJECTS=1 "$program"
    done
}
# Copies the libraries of these programs, and prints where they came from.
add_libraries() {
    list_libraries "$@" | while read -r name arrow path _; do
        case $name$arrow in
            /*:) ;; # a program's name
            /*) install -D "$sysroot$name" ".$name" ;; # the dynamic loader
            *'=>') install "$sysroot$path" "lib/$name" && echo "$path" ;;
        esac
    done
}

ssh=${sysroot:+$sysroot/usr/bin/ssh}
[ -n "$ssh" ] || ssh=$(command -v ssh) || fail "ssh is missing; install the package openssh-client"
mkdir -p "$2/bin" "$2/etc/ssh" "$2/etc/ssl/certs" "$2/lib" "$2/run" "$2/tmp" "$2/usr/share/doc/polyfs"
install -d -m 700 "$2/root"
"${STRIP:-strip}" -o "$2/bin/polyfs" "$1"
cp -L "$sysroot/bin/sh" "$2/bin/sh"
cp "$(dirname "$0")/../LICENSE" "$2/usr/share/doc/polyfs/copyright"
cd "$2"
chmod 1777 tmp
libraries=$(add_libraries bin/polyfs bin/sh)
# The agent copies these files to the host, in this order. The checksum tells it when to upgrade.
files=$(find lib* bin/sh -type f | LC_ALL=C sort -r && echo bin/polyfs)
{
    echo "$files" | xargs cat | sha256sum | cut -c1-16
    echo "$files"
} >etc/polyfs-runtime

# Only mirrors need the rest, so it stays in the image. ssh refuses to run for a user without an entry.
cp -L "$ssh" bin/ssh
libraries="$libraries $(add_libraries bin/ssh)"
echo root:x:0:0:root:/root:/bin/sh >etc/passwd
echo root:x:0: >etc/group
# The machine's own bundle may include private authorities, so it is only the fallback.
bundle=etc/ssl/certs/ca-certificates.crt
set -- "$sysroot"/usr/share/ca-certificates/mozilla/*.crt
[ -e "$1" ] || set -- "/$bundle"
[ -e "$1" ] || fail "/$bundle is missing; install the package ca-certificates"
awk 1 "$@" >"$bundle"

# The licences and versions of the packages that these files came from.
if [ -n "$sysroot" ]; then
    cp "$sysroot/packages" usr/share/doc/packages
    (cd "$sysroot" && tar -ch usr/share/doc/*/copyright usr/share/common-licenses) | tar -x
elif command -v dpkg-query >/dev/null; then
    packages=$(for path in $libraries "$ssh" "$(readlink -f /bin/sh)" "$1"; do echo "*${path#/usr}"; done |
        sort -u | xargs dpkg-query -S 2>/dev/null | grep -v '^diversion' | sed 's/: .*//; s/, /\n/g' | sort -u)
    echo "$packages" | xargs dpkg-query -W >usr/share/doc/packages
    for package in $packages; do
        notice=usr/share/doc/${package%:*}/copyright
        [ ! -e "/$notice" ] || install -D -m 644 "/$notice" "$notice"
    done
    cp -r /usr/share/common-licenses usr/share
fi
