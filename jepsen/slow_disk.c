// Gives the process that preloads it a slow disk and a boot ID of its own. src/slow_disk.rs builds and controls it.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// The file that POLYFS_SLOW_DISK names. The latencies may change at any time.
static volatile struct {
    uint32_t sync_ms, data_read_ms, data_write_ms, has_synced;
} *control;

__attribute__((constructor)) static void map_control(void) {
    const char *path = getenv("POLYFS_SLOW_DISK");
    int fd = path ? open(path, O_RDWR) : -1;
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (control == MAP_FAILED) {
        perror("cannot map POLYFS_SLOW_DISK");
        _exit(1);
    }
    close(fd);
}

// Nodes that share a boot ID are one machine, and never reply from memory.
int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, int) : 0;
    va_end(rest);
    if (strcmp(path, "/proc/sys/kernel/random/boot_id") == 0) {
        path = getenv("POLYFS_BOOT_ID");
    }
    return (int)syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}

static uint64_t now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
}

// Returns early if the latency is lowered meanwhile.
static void delay(const volatile uint32_t *latency_ms) {
    for (uint64_t began = now_ms(); now_ms() - began < *latency_ms;) {
        usleep(20000);
    }
}

// Whether this latency is set, and the file holds file data.
static int applies(const volatile uint32_t *latency_ms, int fd) {
    char link[32], path[4096];
    if (*latency_ms == 0) {
        return 0;
    }
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    path[length < 0 ? 0 : length] = '\0';
    const char *name = strrchr(path, '/');
    return name && strncmp(name, "/data-", 6) == 0;
}

static void before_write(int fd) {
    if (applies(&control->data_write_ms, fd)) {
        delay(&control->data_write_ms);
    }
}

static void before_sync(int fd) {
    if (!control->has_synced) {
        control->has_synced = 1;
    }
    before_write(fd);
    delay(&control->sync_ms);
}

int fsync(int fd) {
    before_sync(fd);
    return (int)syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    before_sync(fd);
    return (int)syscall(SYS_fdatasync, fd);
}

int fallocate(int fd, int mode, off_t offset, off_t length) {
    before_write(fd);
    return (int)syscall(SYS_fallocate, fd, mode, offset, length);
}

ssize_t pwrite64(int fd, const void *bytes, size_t length, off64_t offset) {
    before_write(fd);
    return syscall(SYS_pwrite64, fd, bytes, length, offset);
}

ssize_t pwritev2(int fd, const struct iovec *parts, int count, off_t offset, int flags) {
    if (flags & RWF_DSYNC) {
        before_sync(fd);
    } else {
        before_write(fd);
    }
    return syscall(SYS_pwritev2, fd, parts, count, offset, 0L, flags);
}

ssize_t pread64(int fd, void *buffer, size_t length, off64_t offset) {
    if (applies(&control->data_read_ms, fd)) {
        delay(&control->data_read_ms);
    }
    return syscall(SYS_pread64, fd, buffer, length, offset);
}

// Nothing of a slow disk is in the page cache.
ssize_t preadv2(int fd, const struct iovec *parts, int count, off_t offset, int flags) {
    if (applies(&control->data_read_ms, fd)) {
        if (flags & RWF_NOWAIT) {
            errno = EAGAIN;
            return -1;
        }
        delay(&control->data_read_ms);
    }
    return syscall(SYS_preadv2, fd, parts, count, offset, 0L, flags);
}
