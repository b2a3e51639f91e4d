#!/usr/bin/env bash
# A parallel build. Afterwards make rebuilds nothing, and after a touch exactly one object.
set -euo pipefail

for number in {1..40}; do echo "int f$number(int x) { return x * $number; }" >"f$number.c"; done
echo 'int f1(int); int main(void) { return f1(0); }' >main.c
cat >Makefile <<'END'
program: $(patsubst %.c,%.o,$(wildcard *.c))
	cc -o $@ $^
END
make -j4 >/dev/null
./program
make -q
sleep 1.1
touch f7.c
[ "$(make | grep -c 'cc.*-c')" = 1 ]
