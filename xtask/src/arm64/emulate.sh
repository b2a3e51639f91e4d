#!/bin/bash
# Usage: emulate.sh SYSROOT BINARY WRAPPER NATIVE_BINARY
# Writes a script that runs the arm64 binary under qemu-user. `polyfs mount` executes its own binary again, which would need
# binfmt_misc, a setting of the whole machine. So that command runs natively, and all others are emulated.
set -euo pipefail
aarch64-linux-gnu-gcc -Wall -Werror -shared -fPIC -o "$3.so" "$(dirname "$0")/fuse_clone.c"
cat >"$3" <<END
#!/bin/bash
[ "\${1:-}" != mount ] || exec $(printf %q "$4") "\$@"
exec qemu-aarch64-static $(printf '%q ' -E "LD_PRELOAD=$3.so" -L "$1" "$2") "\$@"
END
chmod +x "$3"
