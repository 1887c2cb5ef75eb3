/* Preloaded by slow_site.py: gives a process a slow disk and a distant network.
 *
 * SLOW_SYNC_US     fsync and fdatasync take this long, and do not reach the disk. Each node thus has a disk of its own.
 * SLOW_MB_S        They also wait for what was appended to that file, at this rate, unless sync_file_range has started it.
 *                  Files do not compete for the rate, so this is kinder than a real disk.
 * SLOW_TABLE_MS    The sync of a RocksDB table takes this much longer, as on a volume that has used up its burst.
 * SLOW_RELAY_PORT  A connection to port A * 256 + B of 127.0.X.Y goes to slow_relay.c, on this port of 127.H.A.B.
 *                  H is X * 16 + Y.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* How far each file has been sent to the disk, and when that ends. */
static struct progress { ino_t inode; long offset, done_us; } files[4096];

static long setting(const char *name) { return atol(getenv(name)); }

/* Start writing the file up to `stop`, or to its end if that is 0. Return the microseconds left. */
static long write_back(int file, long stop) {
    struct stat status;
    struct timespec clock;
    if (fstat(file, &status) || !S_ISREG(status.st_mode)) return 0;
    struct progress *known = &files[status.st_ino % 4096];
    clock_gettime(CLOCK_MONOTONIC, &clock);
    long now = clock.tv_sec * 1000000L + clock.tv_nsec / 1000;
    if (!stop) stop = status.st_size;
    if (known->inode != status.st_ino || stop < known->offset) *known = (struct progress){status.st_ino};
    if (known->done_us < now) known->done_us = now;
    if (stop > known->offset) {
        known->done_us += (stop - known->offset) / setting("SLOW_MB_S");
        known->offset = stop;
    }
    return known->done_us - now;
}

static long table_delay_us(int file) {
    char link[32], path[512];
    if (!setting("SLOW_TABLE_MS")) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, sizeof path);
    return length > 4 && !memcmp(path + length - 4, ".sst", 4) ? 1000 * setting("SLOW_TABLE_MS") : 0;
}

int fsync(int file) {
    long position = lseek(file, 0, SEEK_CUR);  /* not the size, since a log may be preallocated */
    long wait_us = setting("SLOW_SYNC_US") + table_delay_us(file) + (position > 0 ? write_back(file, position) : 0);
    struct timespec left = {wait_us / 1000000, wait_us % 1000000 * 1000};
    prctl(PR_SET_TIMERSLACK, 1);
    while (nanosleep(&left, &left) && errno == EINTR) {}
    return 0;
}

int fdatasync(int file) { return fsync(file); }

int sync_file_range(int file, off_t offset, off_t size, unsigned flags) {
    write_back(file, size ? offset + size : 0);
    return 0;
}

int connect(int sock, const struct sockaddr *address, socklen_t length) {
    if (address->sa_family == AF_INET) {
        struct sockaddr_in target = *(const struct sockaddr_in *)address;
        unsigned host = ntohl(target.sin_addr.s_addr);
        if ((host & ~0x0f0f) == 127 << 24) {
            target.sin_addr.s_addr = htonl(127 << 24 | (host >> 4 & 0xf0 | host & 0x0f) << 16 | ntohs(target.sin_port));
            target.sin_port = htons(setting("SLOW_RELAY_PORT"));
            return syscall(SYS_connect, sock, &target, sizeof target);
        }
    }
    return syscall(SYS_connect, sock, address, length);
}
