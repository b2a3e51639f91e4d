#!/usr/bin/env bash
# Installs the programs from Debian.
# shellcheck source=xtask/suites/lib.sh
. "$(dirname "$0")/../lib.sh"

install_packages git sqlite3 postgresql postgresql-client rocksdb-tools gcc libc6-dev make rsync tar python3
# Debian packages the tests of Python's standard library separately.
python3 -c 'import test.test_os' 2>/dev/null || install_packages "lib$(readlink /usr/bin/python3)-testsuite"
