#!/usr/bin/env bash
# Installs fsx from the crate registry.
# shellcheck source=xtask/suites/lib.sh
. "$(dirname "$0")/../lib.sh"

install_crate fsx 0.3.2
