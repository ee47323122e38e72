/* A TCP relay on the loopback interface that delays all bytes, in both directions. It does not delay the TCP handshake.
 *
 *     relay MICROSECONDS PORT:TARGET_PORT...
 *
 * It prints a line when it listens, and exits when its standard input closes. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

/* With a delay of 1 ms, QUEUED_MAX allows 8 GB/s in each direction of a connection. */
enum { ROUTES_MAX = 16, ENDS_MAX = 2048, CHUNK_MAX = 1 << 18, QUEUED_MAX = 1 << 23, NS_PER_S = 1000000000 };

/* The bytes of one read. An empty chunk is the end of the stream, and closes both directions. */
struct chunk {
    struct chunk *next;
    int64_t due_ns;
    size_t size, sent;
    char bytes[];
};

/* A socket, and the chunks that were read from it. Ends `i` and `i ^ 1` form a connection. */
static struct end {
    int socket;
    bool has_ended;
    size_t queued;
    struct chunk *first, *last;
} ends[ENDS_MAX];
static int end_count;

static int64_t now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (int64_t)time.tv_sec * NS_PER_S + time.tv_nsec;
}

static struct sockaddr_in loopback(uint16_t port) {
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
}

static int listen_at(uint16_t port) {
    struct sockaddr_in address = loopback(port);
    int listener = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, SOMAXCONN))
        err(2, "port %d", port);
    return listener;
}

static void open_connection(int listener, uint16_t target) {
    struct sockaddr_in address = loopback(target);
    int pair[] = {accept(listener, NULL, NULL), socket(AF_INET, SOCK_STREAM, 0)};
    if (pair[0] < 0 || end_count == ENDS_MAX || connect(pair[1], (struct sockaddr *)&address, sizeof address)) {
        close(pair[0]);
        close(pair[1]);
        return;
    }
    for (int i = 0; i < 2; i++) {
        setsockopt(pair[i], IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
        ends[end_count++] = (struct end){.socket = pair[i]};
    }
}

static void drop_first(struct end *end) {
    struct chunk *chunk = end->first;
    end->first = chunk->next;
    end->queued -= chunk->size;
    free(chunk);
}

/* The last connection moves into the gap. */
static void close_connection(struct end *pair) {
    end_count -= 2;
    for (int i = 0; i < 2; i++) {
        close(pair[i].socket);
        while (pair[i].first)
            drop_first(&pair[i]);
        pair[i] = ends[end_count + i];
    }
}

static void receive(struct end *end, int64_t due_ns) {
    static char buffer[CHUNK_MAX];
    ssize_t result = recv(end->socket, buffer, sizeof buffer, MSG_DONTWAIT);
    if (result < 0 && errno == EAGAIN)
        return;
    size_t size = result < 0 ? 0 : result;
    struct chunk *chunk = malloc(sizeof *chunk + size);
    if (!chunk)
        err(2, "malloc");
    *chunk = (struct chunk){.due_ns = due_ns, .size = size};
    memcpy(chunk->bytes, buffer, size);
    *(end->first ? &end->last->next : &end->first) = chunk;
    end->last = chunk;
    end->queued += size;
    end->has_ended = size == 0;
}

/* Sends the chunks that are due. Returns whether the connection stays open. */
static bool forward(struct end *from, const struct end *to, int64_t now) {
    for (struct chunk *chunk; (chunk = from->first) && chunk->due_ns <= now;) {
        if (chunk->size == 0)
            return false;
        ssize_t sent = send(to->socket, chunk->bytes + chunk->sent, chunk->size - chunk->sent, MSG_DONTWAIT | MSG_NOSIGNAL);
        if (sent < 0)
            return errno == EAGAIN;
        chunk->sent += sent;
        if (chunk->sent == chunk->size)
            drop_first(from);
    }
    return true;
}

/* Sets the events that each end waits for. Returns the time until the next chunk is due. */
static struct timespec watch(struct pollfd *polls) {
    int64_t now = now_ns(), wait_ns = NS_PER_S;
    for (int i = 0; i < end_count; i++) {
        const struct chunk *outgoing = ends[i ^ 1].first;
        short events = !ends[i].has_ended && ends[i].queued < QUEUED_MAX ? POLLIN : 0;
        if (outgoing && outgoing->due_ns <= now)
            events |= POLLOUT;
        else if (outgoing && outgoing->due_ns - now < wait_ns)
            wait_ns = outgoing->due_ns - now;
        polls[i] = (struct pollfd){.fd = events ? ends[i].socket : -1, .events = events};
    }
    return (struct timespec){wait_ns / NS_PER_S, wait_ns % NS_PER_S};
}

int main(int count, char **arguments) {
    int routes = count - 2;
    if (routes < 1 || routes > ROUTES_MAX)
        errx(2, "usage: relay MICROSECONDS PORT:TARGET_PORT...");
    int64_t delay_ns = atoll(arguments[1]) * 1000;
    struct pollfd polls[1 + ROUTES_MAX + ENDS_MAX] = {{.fd = STDIN_FILENO, .events = POLLIN}};
    struct pollfd *listeners = polls + 1, *sockets = listeners + routes;
    uint16_t port, targets[ROUTES_MAX];
    for (int i = 0; i < routes; i++) {
        if (sscanf(arguments[2 + i], "%hu:%hu", &port, &targets[i]) != 2)
            errx(2, "%s is not PORT:TARGET_PORT", arguments[2 + i]);
        listeners[i] = (struct pollfd){.fd = listen_at(port), .events = POLLIN};
    }
    /* By default, a timer may be 50 microseconds late. */
    prctl(PR_SET_TIMERSLACK, 1UL);
    dprintf(STDOUT_FILENO, "ready\n");
    while (!polls[0].revents) {
        struct timespec timeout = watch(sockets);
        if (ppoll(polls, 1 + routes + end_count, &timeout, NULL) < 0)
            err(2, "ppoll");
        int64_t now = now_ns();
        for (int i = 0; i < end_count; i++)
            if (sockets[i].revents & POLLIN)
                receive(&ends[i], now_ns() + delay_ns);
        for (int i = end_count - 2; i >= 0; i -= 2)
            if (!forward(&ends[i], &ends[i + 1], now) || !forward(&ends[i + 1], &ends[i], now))
                close_connection(&ends[i]);
        for (int i = 0; i < routes; i++)
            if (listeners[i].revents)
                open_connection(listeners[i].fd, targets[i]);
    }
}
