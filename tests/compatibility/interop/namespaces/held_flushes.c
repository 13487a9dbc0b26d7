/* Preloaded into a server of either kind: no flush ends while the file exists that HELD_FLUSHES names. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <sys/uio.h>
#include <unistd.h>

#define NEXT(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static void hold(void) {
    const char *flag = getenv("HELD_FLUSHES");
    int before = errno;
    while (flag && access(flag, F_OK) == 0) usleep(20000);
    errno = before;
}

int fsync(int fd) {
    hold();
    return NEXT(fsync)(fd);
}

int fdatasync(int fd) {
    hold();
    return NEXT(fdatasync)(fd);
}

/* A write and its flush in one call. */
ssize_t pwritev64v2(int fd, const struct iovec *parts, int count, off64_t at, int flags) {
    if (flags & (RWF_DSYNC | RWF_SYNC)) hold();
    return NEXT(pwritev64v2)(fd, parts, count, at, flags);
}
