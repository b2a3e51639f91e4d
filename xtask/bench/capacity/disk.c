// A disk for the capacity benchmark, loaded into a node with LD_PRELOAD.
//
// Zeros that are written to a data file become holes, so a node can hold more than the real disk. BENCH_DISK names a
// file with a `struct shared`, through which the benchmark reads the counters and sets the seek time.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum kind { UNKNOWN, OTHER, DATA, DATABASE };
enum { DESCRIPTORS = 1 << 20, BYTES_PER_MICROSECOND = 150 };

static struct shared {
    _Atomic int64_t seek_microseconds, database_reads, database_bytes;
} *shared;
static _Atomic char kinds[DESCRIPTORS];

__attribute__((constructor)) static void attach(void) {
    const char *path = getenv("BENCH_DISK");
    int fd = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (fd < 0) abort();
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (shared == MAP_FAILED) abort();
    close(fd);
}

static enum kind kind_of(int fd) {
    if (fd < 0 || fd >= DESCRIPTORS) return OTHER;
    if (kinds[fd] == UNKNOWN) {
        char link[32], path[PATH_MAX] = {0};
        snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        const char *name = readlink(link, path, sizeof path - 1) > 0 ? basename(path) : "";
        kinds[fd] = !strncmp(name, "data-", 5) ? DATA : !strncmp(name, "state.", 6) ? DATABASE : OTHER;
    }
    return kinds[fd];
}

// Waits for the disk's single head. A transfer that does not continue the previous one needs a seek.
static void transfer(int fd, off_t offset, size_t length) {
    static pthread_mutex_t head = PTHREAD_MUTEX_INITIALIZER;
    static int last_fd;
    static off_t last_end;
    if (!shared || !shared->seek_microseconds) return;
    pthread_mutex_lock(&head);
    bool continues = length > 0 && fd == last_fd && offset == last_end;
    usleep((continues ? 0 : shared->seek_microseconds) + length / BYTES_PER_MICROSECOND);
    last_fd = fd;
    last_end = offset + (off_t)length;
    pthread_mutex_unlock(&head);
}

int close(int fd) {
    if (fd >= 0 && fd < DESCRIPTORS) kinds[fd] = UNKNOWN;
    return syscall(SYS_close, fd);
}

// Allocating only the last byte extends a data file and keeps it sparse.
int fallocate(int fd, int mode, off_t offset, off_t length) {
    if (mode == 0 && length > 0 && kind_of(fd) == DATA) return syscall(SYS_fallocate, fd, 0, offset + length - 1, 1L);
    return syscall(SYS_fallocate, fd, mode, offset, length);
}

ssize_t pwrite64(int fd, const void *buffer, size_t length, off64_t offset) {
    const char *bytes = buffer;
    if (length > 0 && kind_of(fd) == DATA) {
        struct stat file;
        transfer(fd, offset, length);
        bool is_zero = !bytes[0] && !memcmp(bytes, bytes + 1, length - 1);
        if (is_zero && !fstat(fd, &file) && offset + (off_t)length <= file.st_size &&
            !fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, offset, length))
            return length;
    }
    return syscall(SYS_pwrite64, fd, buffer, length, offset);
}

ssize_t pread64(int fd, void *buffer, size_t length, off64_t offset) {
    if (kind_of(fd) == DATABASE) {
        shared->database_reads += 1;
        shared->database_bytes += length;
    }
    if (kind_of(fd) != OTHER) transfer(fd, offset, length);
    return syscall(SYS_pread64, fd, buffer, length, offset);
}

// Every read of the database or of file data misses the page cache, so the node repeats it with pread.
ssize_t preadv2(int fd, const struct iovec *buffers, int count, off_t offset, int flags) {
    if (flags & RWF_NOWAIT && kind_of(fd) != OTHER) {
        errno = EAGAIN;
        return -1;
    }
    return syscall(SYS_preadv2, fd, buffers, count, offset, 0L, flags);
}

ssize_t pwritev2(int fd, const struct iovec *buffers, int count, off_t offset, int flags) {
    transfer(fd, -1, count > 0 ? buffers->iov_len : 0);
    return syscall(SYS_pwritev2, fd, buffers, count, offset, 0L, flags);
}

int fdatasync(int fd) {
    transfer(fd, -1, 0);
    return syscall(SYS_fdatasync, fd);
}
