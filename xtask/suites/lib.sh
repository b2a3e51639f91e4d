# shellcheck shell=bash
# What the suites' scripts share. Each suite has `install.sh` and `run.sh MOUNTPOINT OUTDIR`, both for root on Debian.
# A run's last line is `passed N failed N skipped N`, and OUTDIR/failed.txt and skipped.txt have a line for each such case.
# ONLY='CASE...' selects cases, and TEST_TIMEOUT overrides the seconds that one may take.
set -uo pipefail

suite=$(basename "$(dirname "$(realpath "$0")")")
tools=${POLYFS_SUITES_DIR:-${POLYFS_CACHE:-/var/tmp/polyfs-tools}/suites}
export PATH=$tools/bin:$PATH
passed=0

die() {
    echo "$suite: $*" >&2
    exit 2
}

install_packages() { # install_packages PACKAGE...
    local missing=() package
    for package; do
        [ "$(dpkg-query -W -f='${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
    done
    ((${#missing[@]})) || return 0
    local install=(env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=600 install -y --no-install-recommends)
    # The package index may be absent or old.
    "${install[@]}" "${missing[@]}" || { apt-get update && "${install[@]}" "${missing[@]}"; } || die "cannot install ${missing[*]}"
}

install_crate() { # install_crate NAME VERSION
    [ ! -x "$tools/bin/$1" ] || return 0
    # The repository's .cargo/config.toml is for its own crates.
    (cd / && CARGO_TARGET_DIR=$tools/target cargo install "$1" --version "$2" --locked --root "$tools") || die "cannot install $1 $2"
}

begin() { # begin MOUNTPOINT OUTDIR: sets $work, a new directory on the mount, and $out
    [ $# -ge 2 ] || die "usage: run.sh MOUNTPOINT OUTDIR"
    [ -d "$1" ] || die "$1 is not a directory"
    mkdir -p "$2" || die "cannot create $2"
    out=$(realpath "$2")
    work=$(realpath "$1")/.suite-$suite-$$
    mkdir -m 755 "$work" || die "cannot create $work"
    trap 'cd / && rm -rf --one-file-system "$work"' EXIT
    : >"$out/failed.txt"
    : >"$out/skipped.txt"
}

is_selected() { [[ -z ${ONLY:-} || " $ONLY " == *" $1 "* ]]; }

run_case() { # run_case NAME SECONDS COMMAND...: in the new directory $work/NAME, with its output in $out/NAME.log
    mkdir "$work/$1" && (cd "$work/$1" && timeout -k 5 "${TEST_TIMEOUT:-$2}" "${@:3}") >"$out/$1.log" 2>&1 </dev/null
}

pass() { passed=$((passed + 1)); }
fail() { echo "$*" | cut -c 1-200 >>"$out/failed.txt"; }
skip() { echo "$*" | cut -c 1-200 >>"$out/skipped.txt"; }

finish() {
    local failed skipped
    failed=$(wc -l <"$out/failed.txt")
    skipped=$(wc -l <"$out/skipped.txt")
    echo "passed $passed failed $failed skipped $skipped"
    ((passed + failed + skipped)) || die "no case ran"
}
