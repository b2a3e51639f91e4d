#!/usr/bin/env bash
# Installs the load generators from Debian.
# shellcheck source=xtask/suites/lib.sh
. "$(dirname "$0")/../lib.sh"

install_packages stress-ng dbench fsmark postmark fio bonnie++
