#!/usr/bin/env bash
# The file tests of Python's standard library.
set -euo pipefail

export TMPDIR=$PWD
available=()
for module in test_{os,shutil,tempfile,mmap,posix,zipfile,fcntl,glob,pathlib,dbm_dumb,largefile,io}; do
    if python3 -c "import test.$module" 2>/dev/null; then available+=("$module"); fi
done
((${#available[@]})) || exit 77
python3 -m test -j2 --timeout 100 --tempdir "$PWD" "${available[@]}"
