/* A library for LD_PRELOAD that runs a server in slow motion, and takes readings of Cachegrind's counts.
 *
 * The path that a request takes through the poller depends on timers of a few milliseconds, which would all expire
 * early under Valgrind. So all clocks run SLOWDOWN times slower, and all timeouts last SLOWDOWN times longer. A flush
 * of the log is delayed as well, because it would otherwise complete before the server begins to wait for it.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { SECOND_NS = 1000000000, FLUSH_US = 250 };

/* Declare "real" as the C library's version of a function. */
#define FIND_REAL(name)           \
    static __typeof__(name) *real; \
    if (!real)                    \
    real = dlsym(RTLD_NEXT, #name)

/* Convert a time on a slowed clock to the time on the real clock. */
static struct timespec stretch(const struct timespec *time)
{
    int64_t ns = time->tv_nsec * SLOWDOWN;
    return (struct timespec){.tv_sec = time->tv_sec * SLOWDOWN + ns / SECOND_NS, .tv_nsec = ns % SECOND_NS};
}

int clock_gettime(clockid_t clock, struct timespec *time)
{
    FIND_REAL(clock_gettime);
    if (real(clock, time))
        return -1;
    time->tv_nsec = (time->tv_sec % SLOWDOWN * SECOND_NS + time->tv_nsec) / SLOWDOWN;
    time->tv_sec /= SLOWDOWN;
    return 0;
}

int epoll_wait(int fd, struct epoll_event *events, int count, int timeout_ms)
{
    FIND_REAL(epoll_wait);
    return real(fd, events, count, timeout_ms > INT_MAX / SLOWDOWN ? INT_MAX : timeout_ms * SLOWDOWN);
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left)
{
    FIND_REAL(clock_nanosleep);
    struct timespec stretched = stretch(time);
    return real(clock, flags, &stretched, left);
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *deadline)
{
    FIND_REAL(sem_clockwait);
    struct timespec stretched = stretch(deadline);
    return real(semaphore, clock, &stretched);
}

/* A Python that was built for an old C library uses this instead of sem_clockwait. */
int sem_timedwait(sem_t *semaphore, const struct timespec *deadline)
{
    return sem_clockwait(semaphore, CLOCK_REALTIME, deadline);
}

/* Python waits for the GIL with this function, on the monotonic clock. */
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline)
{
    struct timespec stretched = stretch(deadline);
    return pthread_cond_clockwait(condition, mutex, CLOCK_MONOTONIC, &stretched);
}

ssize_t pwritev64v2(int fd, const struct iovec *parts, int count, off64_t offset, int flags)
{
    FIND_REAL(pwritev64v2);
    if (flags & RWF_DSYNC)
        usleep(FLUSH_US * SLOWDOWN);
    return real(fd, parts, count, offset, flags);
}

/* A Python without RWF_DSYNC flushes with this function. */
int fdatasync(int fd)
{
    FIND_REAL(fdatasync);
    usleep(FLUSH_US * SLOWDOWN);
    return real(fd);
}

/* A forked process inherits its parent's counts, and Cachegrind writes them to a file when that process exits. */
static void take_reading(int number)
{
    (void)number;
    int saved_errno = errno;
    pid_t child = _Fork();
    if (child == 0)
        _exit(0);
    waitpid(child, NULL, 0);
    errno = saved_errno;
}

__attribute__((constructor)) static void install_handler(void)
{
    signal(SIGRTMIN, take_reading);
}
