// Preloaded under qemu-user, which does not pass FUSE_DEV_IOC_CLONE on to the kernel.
// A duplicate of the descriptor serves the same connection as a clone would.
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/fuse.h>
#include <stdarg.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <unistd.h>

// Child processes are native, and cannot load this library.
__attribute__((constructor)) static void hide_from_children(void) {
    unsetenv("LD_PRELOAD");
}

int ioctl(int fd, unsigned long request, ...) {
    va_list rest;
    va_start(rest, request);
    void *argument = va_arg(rest, void *);
    va_end(rest);
    if (request == FUSE_DEV_IOC_CLONE)
        return dup3(*(int *)argument, fd, O_CLOEXEC) < 0 ? -1 : 0;
    return syscall(SYS_ioctl, fd, request, argument);
}
