/* A TCP relay on loopback that delays all data by a fixed time, like a network between two servers.
 *
 *     relay DELAY_US LISTEN_PORT TARGET_PORT [LISTEN_PORT TARGET_PORT ...]
 *
 * It prints one line when it listens. A line on standard input is a new delay, which it confirms with another line, and
 * the end of that input stops it. Writes block, so a receiver that stops reading delays every connection.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include "wire.h"

enum { FILES_MAX = 1024, CHUNK_BYTES = 64 << 10, QUEUED_MAX = 4096, CONNECT_TRIES = 100, RETRY_US = 10000 };
static const int64_t SECOND_NS = 1000000000;

/* Data in flight from the socket `from` to its partner. A chunk without data ends that direction. */
struct chunk {
    int64_t due_ns;
    int from;
    ssize_t bytes;
    char *data;
};

/* These arrays are indexed by file descriptor. Only a listener has a target port. */
static struct pollfd polled[FILES_MAX];
static int target_port[FILES_MAX], partner[FILES_MAX];
static bool ended[FILES_MAX];
static int file_count;

/* All connections have the same delay, so they share one queue. */
static struct chunk queue[QUEUED_MAX];
static uint64_t head, tail;

static int64_t now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

static struct sockaddr_in address(int port)
{
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
}

static void add_socket(int fd, int other)
{
    int on = 1;
    if (fd >= FILES_MAX)
        die("too many connections");
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    while (file_count <= fd)
        polled[file_count++].fd = -1;
    polled[fd] = (struct pollfd){.fd = fd, .events = POLLIN};
    partner[fd] = other;
    ended[fd] = false;
}

static void listen_at(int port, int target)
{
    struct sockaddr_in at = address(port);
    int on = 1, fd = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (fd < 0 || bind(fd, (void *)&at, sizeof at) || listen(fd, SOMAXCONN))
        die("cannot listen at port %d: %s", port, strerror(errno));
    add_socket(fd, -1);
    target_port[fd] = target;
}

/* A new leader may not listen yet. Its follower would retry a refused connection, so the relay does that for it. */
static void accept_connection(int listener)
{
    struct sockaddr_in at = address(target_port[listener]);
    int inbound = accept(listener, NULL, NULL);
    if (inbound < 0)
        return;
    for (int tries = 0; tries < CONNECT_TRIES; tries++) {
        int outbound = socket(AF_INET, SOCK_STREAM, 0);
        if (!connect(outbound, (void *)&at, sizeof at)) {
            add_socket(inbound, outbound);
            add_socket(outbound, inbound);
            return;
        }
        close(outbound);
        usleep(RETRY_US);
    }
    close(inbound);
}

static void receive(int fd, int64_t due_ns)
{
    static char data[CHUNK_BYTES];
    struct chunk chunk = {.due_ns = due_ns, .from = fd, .bytes = read(fd, data, sizeof data)};
    if (chunk.bytes > 0)
        chunk.data = memcpy(allocate(1, chunk.bytes), data, chunk.bytes);
    else
        polled[fd].fd = -1;
    queue[tail++ % QUEUED_MAX] = chunk;
}

static void deliver(struct chunk *chunk)
{
    int to = partner[chunk->from];
    if (chunk->data) {
        send(to, chunk->data, chunk->bytes, MSG_NOSIGNAL); /* If this fails, the next read from `to` fails too. */
        free(chunk->data);
    } else if (ended[to]) {
        close(to);
        close(chunk->from);
    } else {
        shutdown(to, SHUT_WR);
        ended[chunk->from] = true;
    }
}

static int64_t read_delay_ns(void)
{
    char line[32];
    if (!fgets(line, sizeof line, stdin))
        exit(0);
    puts("changed");
    fflush(stdout);
    return atoll(line) * 1000;
}

int main(int count, char **arguments)
{
    if (count < 4 || count % 2)
        die("usage: relay DELAY_US LISTEN_PORT TARGET_PORT [LISTEN_PORT TARGET_PORT ...]");
    int64_t delay_ns = atoll(arguments[1]) * 1000;
    polled[file_count++] = (struct pollfd){.fd = STDIN_FILENO, .events = POLLIN};
    for (int i = 2; i < count; i += 2)
        listen_at(atoi(arguments[i]), atoi(arguments[i + 1]));
    /* A network does not wait for a free core. Without the privilege for this, a busy machine adds to the delay. */
    sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1});
    prctl(PR_SET_TIMERSLACK, 1UL);
    puts("listening");
    fflush(stdout);
    for (;;) {
        while (head < tail && queue[head % QUEUED_MAX].due_ns <= now_ns())
            deliver(&queue[head++ % QUEUED_MAX]);
        int64_t wait_ns = head < tail ? queue[head % QUEUED_MAX].due_ns - now_ns() : SECOND_NS;
        wait_ns = wait_ns > 0 ? wait_ns : 0;
        struct timespec wait = {.tv_sec = wait_ns / SECOND_NS, .tv_nsec = wait_ns % SECOND_NS};
        int watched = tail - head < QUEUED_MAX ? file_count : 0;
        if (ppoll(polled, watched, &wait, NULL) <= 0)
            continue;
        if (polled[STDIN_FILENO].revents)
            delay_ns = read_delay_ns();
        int64_t due_ns = now_ns() + delay_ns;
        for (int fd = STDIN_FILENO + 1; fd < watched && tail - head < QUEUED_MAX; fd++) {
            if (polled[fd].revents && target_port[fd])
                accept_connection(fd);
            else if (polled[fd].revents)
                receive(fd, due_ns);
        }
    }
}
