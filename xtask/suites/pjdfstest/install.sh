#!/usr/bin/env bash
# Installs pjdfstest from the crate registry, and the second unprivileged user that it needs.
# shellcheck source=xtask/suites/lib.sh
. "$(dirname "$0")/../lib.sh"

install_packages acl libacl1-dev
id tests >/dev/null 2>&1 || useradd --user-group --shell /usr/sbin/nologin tests || die "cannot add the user tests"
install_crate pjdfstest 0.2.2
