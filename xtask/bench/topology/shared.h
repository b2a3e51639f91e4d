// The delays and counters that the benchmark shares with the switch and the servers. `Shared` in hosts.py mirrors it.
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

// Port 0 belongs to the benchmark itself, and the others to the hosts.
enum { PORTS = 4, SECOND_NS = 1000000000 };

static struct shared {
    _Atomic int64_t one_way_ns, sync_ns, syncs, sent_bytes[PORTS], received_bytes[PORTS];
} *shared;

__attribute__((constructor)) static void attach(void) {
    int fd = open("/run/topology/shared", O_RDWR | O_CLOEXEC);
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (shared == MAP_FAILED) abort();
    close(fd);
}

static struct timespec span(int64_t ns) { return (struct timespec){ns / SECOND_NS, ns % SECOND_NS}; }
