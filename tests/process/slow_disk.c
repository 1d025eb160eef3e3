// A library for LD_PRELOAD that makes the disk of a server on epoll take one write at a time, in the order of their
// arrival, at 100 MB/s. It appends the size and the file of each write to the file that WRITES names.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static atomic_ulong next_ticket, served_ticket;

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    unsigned long ticket = next_ticket++;
    while (served_ticket != ticket) {
        usleep(100);
    }
    usleep(count / 100);

    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    int trace = open(getenv("WRITES"), O_WRONLY | O_APPEND | O_CREAT, 0600);
    if (trace < 0 || readlink(link, path, sizeof path - 1) < 0) {
        abort();
    }
    dprintf(trace, "%zu %s\n", count, path);
    close(trace);

    ssize_t written = syscall(SYS_pwrite64, file, bytes, count, offset);
    served_ticket++;
    return written;
}
