#!/bin/bash
# Usage: emulate.sh SYSROOT BINARY WRAPPER NATIVE_BINARY
# Writes a script that runs the arm64 binary under qemu-user. `polyfs mount` executes its own binary again, which would need
# binfmt_misc, a setting of the whole machine, and uses an ioctl that qemu-user lacks. So that command runs natively.
set -euo pipefail
cat >"$3" <<END
#!/bin/bash
[ "\${1:-}" != mount ] || exec $(printf %q "$4") "\$@"
exec qemu-aarch64-static $(printf '%q ' -L "$1" "$2") "\$@"
END
chmod +x "$3"
