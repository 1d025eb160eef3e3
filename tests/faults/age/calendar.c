// A preloaded library that advances the clocks of its process by the seconds in the file $CALENDAR.
// All servers map that file, so one write advances them together while they run.
#define _GNU_SOURCE
#include <assert.h>
#include <dlfcn.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>

#define SYSCALL_ARGUMENTS 6

static const volatile time_t *calendar;

__attribute__((constructor)) static void map_calendar(void) {
    FILE *file = fopen(getenv("CALENDAR"), "r");
    assert(file);
    calendar = mmap(NULL, sizeof *calendar, PROT_READ, MAP_SHARED, fileno(file), 0);
    assert(calendar != MAP_FAILED);
    fclose(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static typeof(clock_gettime) *next;
    if (!next) next = dlsym(RTLD_NEXT, __func__);
    if (next(clock, time)) return -1;

    int is_cpu_time = clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID;
    if (calendar && !is_cpu_time) time->tv_sec += *calendar;
    return 0;
}

// The kernel's clock does not advance. Without a correction, a wait until an absolute time would last for months.
long syscall(long number, ...) {
    static typeof(syscall) *next;
    if (!next) next = dlsym(RTLD_NEXT, __func__);

    long arguments[SYSCALL_ARGUMENTS];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < SYSCALL_ARGUMENTS; i++) arguments[i] = va_arg(list, long);
    va_end(list);

    struct timespec deadline;
    if (calendar && number == SYS_futex && ((int)arguments[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && arguments[3]) {
        deadline = *(const struct timespec *)arguments[3];
        deadline.tv_sec -= *calendar;
        if (deadline.tv_sec < 0) deadline.tv_sec = 0;
        arguments[3] = (long)&deadline;
    }
    return next(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
