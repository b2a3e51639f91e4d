#!/bin/bash
# Usage: emulate.sh SYSROOT BINARY WRAPPER NATIVE_BINARY
# Writes a script that runs the arm64 binary under qemu-user. A mount executes its own binary again, which would need
# binfmt_misc, a setting of the whole machine. So `polyfs mount` runs natively, and only nodes and commands are emulated.
set -euo pipefail
cat >"$3" <<END
#!/bin/bash
[ "\${1:-}" != mount ] || exec $(printf %q "$4") "\$@"
exec qemu-aarch64-static -L $(printf '%q ' "$1" "$2") "\$@"
END
chmod +x "$3"
