#!/bin/sh
# The package's postinst, prerm and postrm. An upgrade restarts nothing, because nodes must restart one at a time.
# Data and secrets are never deleted.
set -e
if [ -n "${DPKG_ROOT:-}" ] || [ ! -d /run/systemd/system ]; then
    exit 0
fi
case "$DPKG_MAINTSCRIPT_NAME $1" in
"prerm remove") systemctl stop 'polyfs-backup@*.service' 'polyfs-mirror@*.service' 'polyfs-mount@*.service' polyfs-node.service polyfs-waypoint.service || true ;;
"postinst configure" | "postrm remove") systemctl daemon-reload || true ;;
esac
