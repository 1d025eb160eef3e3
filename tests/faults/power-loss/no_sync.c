// Removes the sync flags from the files that a server opens, for a control that must lose writes.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdarg.h>

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    return openat64(AT_FDCWD, path, flags & ~(O_SYNC | O_DSYNC), mode);
}
