/* Meters of serial work: the GIL of CPython, and the ticket locks of kernels.
 *
 * CPython signals one condition variable whenever a thread takes the GIL, and another whenever it
 * drops it. This library is preloaded, and sees both. */
#include <dlfcn.h>
#include <pthread.h>
#include <stdint.h>
#include <time.h>

enum { PASSING_WORD = 8, PAUSE_NS = 100000 }; /* the first is as in _ticket_kernels.py */

/* Python reads this. Both signals come under the GIL's own mutex, so it needs no lock. */
struct { int64_t takes, held_ns; } gil_meter;

static pthread_cond_t *taken, *dropped;
static __thread pthread_cond_t *last_signalled;
static __thread int64_t taken_at;

static int64_t now_ns(clockid_t clock)
{
    struct timespec time;

    clock_gettime(clock, &time);
    return time.tv_sec * 1000000000 + time.tv_nsec;
}

int pthread_cond_signal(pthread_cond_t *condition)
{
    static int (*original)(pthread_cond_t *);

    if (!original) /* on x86-64, dlsym may find the version for an older pthread_cond_t */
        original = dlvsym(RTLD_NEXT, "pthread_cond_signal", "GLIBC_2.3.2")
                       ?: dlsym(RTLD_NEXT, "pthread_cond_signal");
    last_signalled = condition;
    if (condition == taken) {
        gil_meter.takes++;
        taken_at = now_ns(CLOCK_THREAD_CPUTIME_ID);
    } else if (condition == dropped && taken_at) {
        gil_meter.held_ns += now_ns(CLOCK_THREAD_CPUTIME_ID) - taken_at;
    }
    return original(condition);
}

/* Call this without the GIL, which was dropped just before. */
void learn_drop(void) { dropped = last_signalled; }

/* Call this next, with the GIL. Return whether both signals are known. */
int learn_take(void)
{
    taken = last_signalled;
    return taken && dropped && taken != dropped;
}

/* Return the time that the meter adds to each holding of the GIL. */
int64_t meter_cost_ns(void)
{
    int64_t began_ns = now_ns(CLOCK_THREAD_CPUTIME_ID), ended_ns = 0;

    for (int reading = 0; reading < 1000; reading++)
        ended_ns = now_ns(CLOCK_THREAD_CPUTIME_ID);
    return (ended_ns - began_ns) / 1000;
}

/* Look at some locks again and again; add to `held` each time, and return the number of looks. */
int64_t sample_locks(int64_t *const *gates, int64_t *held, int64_t count, int64_t duration_ns)
{
    int64_t looks = 0, end_ns = now_ns(CLOCK_MONOTONIC) + duration_ns;

    do {
        nanosleep(&(struct timespec){.tv_nsec = PAUSE_NS}, NULL);
        for (int64_t index = 0; index < count; index++) {
            /* In this order, a holder that comes or goes between the loads counts as there. */
            int64_t passing = __atomic_load_n(gates[index] + PASSING_WORD, __ATOMIC_ACQUIRE);
            held[index] += __atomic_load_n(gates[index], __ATOMIC_ACQUIRE) != passing;
        }
        looks++;
    } while (now_ns(CLOCK_MONOTONIC) < end_ns);
    return looks;
}
