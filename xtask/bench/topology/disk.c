// Replaces a server's disk by the page cache, and each of its syncs by a sleep. It is loaded with LD_PRELOAD.
//
// All hosts share one real disk, on which they would wait for each other's writes.
#undef _FORTIFY_SOURCE
#define _GNU_SOURCE
#include <stdarg.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>

#include "shared.h"

#define UNUSED __attribute__((unused))

int fsync(UNUSED int fd) {
    struct timespec left = span(shared->sync_ns);
    shared->syncs += 1;
    while ((left.tv_sec || left.tv_nsec) && nanosleep(&left, &left)) {}
    return 0;
}

int fdatasync(int fd) { return fsync(fd); }

int syncfs(int fd) { return fsync(fd); }

// This flushes no disk cache, so it is free, like a direct write.
int sync_file_range(UNUSED int fd, UNUSED off64_t offset, UNUSED off64_t length, UNUSED unsigned flags) { return 0; }

ssize_t pwritev2(int fd, const struct iovec *buffers, int count, off_t offset, int flags) {
    ssize_t written = pwritev(fd, buffers, count, offset);
    if (written > 0 && flags & (RWF_DSYNC | RWF_SYNC)) fsync(fd);
    return written;
}

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    return syscall(SYS_openat, AT_FDCWD, path, flags & ~O_DIRECT, mode);
}

int open(const char *path, int flags, ...) __attribute__((alias("open64")));

int fallocate(int fd, int mode, off_t offset, off_t length) {
    struct stat file;
    if (mode || fstat(fd, &file)) return syscall(SYS_fallocate, fd, mode, offset, length);
    return file.st_size < offset + length ? ftruncate(fd, offset + length) : 0;
}
