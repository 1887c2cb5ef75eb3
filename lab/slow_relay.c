/* slow_relay DELAY_US: prints its port, and passes the connections of slow_site.c on, delayed in each direction.
 *
 * It accepts only on the loopback device, and connects only to addresses there.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { READ_BYTES = 256 * 1024, HELD_BYTES_MAX = 8 * 1024 * 1024 };
struct chunk { struct chunk *next; long due_ns, size; char data[]; };
struct link { int sockets[2]; atomic_int started, ended; };
static long delay_ns;

static long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000L + now.tv_nsec;
}

static void spawn(void *(*body)(void *), void *argument) {
    pthread_t thread;
    if (pthread_create(&thread, NULL, body, argument)) exit(1);
    pthread_detach(thread);
}

static void *forward(void *argument) {
    struct link *link = argument;
    int side = link->started++, from = link->sockets[side], to = link->sockets[!side], is_open = 1;
    struct chunk *head = NULL, *tail = NULL;
    long held = 0;
    char *buffer = malloc(READ_BYTES);
    while (is_open || head) {
        long wait_ns = head ? head->due_ns - now_ns() : 0;
        if (head && wait_ns <= 0) {
            struct chunk *due = head;
            if (send(to, due->data, due->size, MSG_NOSIGNAL) != due->size) is_open = 0;
            head = due->next;
            held -= due->size;
            free(due);
            continue;
        }
        struct pollfd input = {is_open && held < HELD_BYTES_MAX ? from : -1, POLLIN, 0};
        if (ppoll(&input, 1, head ? &(struct timespec){0, wait_ns} : NULL, NULL) <= 0) continue;
        long due_ns = now_ns() + delay_ns, size = read(from, buffer, READ_BYTES);
        if (size <= 0) { is_open = 0; continue; }
        struct chunk *chunk = malloc(sizeof *chunk + size);
        *chunk = (struct chunk){NULL, due_ns, size};
        memcpy(chunk->data, buffer, size);
        *(head ? &tail->next : &head) = chunk;
        tail = chunk;
        held += size;
    }
    shutdown(to, SHUT_WR);
    free(buffer);
    if (link->ended++) { close(from); close(to); free(link); }
    return NULL;
}

int main(int count, char **arguments) {
    struct sockaddr_in here = {AF_INET};
    socklen_t length = sizeof here;
    int listener = socket(AF_INET, SOCK_STREAM, 0), on = 1, client;
    delay_ns = atol(arguments[1]) * 1000;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    prctl(PR_SET_TIMERSLACK, 1);
    if (setsockopt(listener, SOL_SOCKET, SO_BINDTODEVICE, "lo", sizeof "lo") || bind(listener, (void *)&here, length)
        || listen(listener, 512) || getsockname(listener, (void *)&here, &length)) {
        perror("slow_relay");
        return 1;
    }
    printf("%d\n", ntohs(here.sin_port));
    fflush(stdout);
    while ((client = accept(listener, NULL, NULL)) >= 0) {
        getsockname(client, (void *)&here, &length);
        unsigned dialled = ntohl(here.sin_addr.s_addr);
        unsigned host = 127 << 24 | dialled >> 12 & 0x0f00 | dialled >> 16 & 0x0f;
        struct sockaddr_in there = {AF_INET, htons(dialled & 0xffff), {htonl(host)}};
        int server = socket(AF_INET, SOCK_STREAM, 0);
        if (connect(server, (void *)&there, sizeof there)) { close(client); close(server); continue; }
        setsockopt(client, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
        setsockopt(server, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
        struct link *link = calloc(1, sizeof *link);
        link->sockets[0] = client;
        link->sockets[1] = server;
        spawn(forward, link);
        spawn(forward, link);
    }
    return 1;
}
