/* The program's part of --sanitize at the post of a send: the checksum of its payload. */
#include "objects.h"

struct sums {
    uint64_t plain, weighted;
};

enum { LANES = 8 };

/* Each lane sums every eighth word, so that the compiler can use vectors. */
static struct sums add_to_sums(struct sums sums, const uint32_t *words, size_t nbytes)
{
    uint64_t plain[LANES] = {0}, weighted[LANES] = {0};
    size_t in_lanes = nbytes / 4 / LANES * LANES;

    for (size_t i = 0; i < in_lanes; i += LANES)
#pragma GCC unroll 8
        for (size_t lane = 0; lane < LANES; lane++)
            weighted[lane] += plain[lane] += words[i + lane];
    sums.weighted += in_lanes * sums.plain;
    for (size_t lane = 0; lane < LANES; lane++) {
        sums.plain += plain[lane];
        sums.weighted += LANES * weighted[lane] - lane * plain[lane];
    }
    for (size_t i = in_lanes; i < nbytes / 4; i++)
        sums.weighted += sums.plain += words[i];
    for (size_t i = nbytes / 4 * 4; i < nbytes; i++)
        sums.weighted += sums.plain += ((const uint8_t *)words)[i];
    return sums;
}

/* Return the checksum that emulator/sanitizer/state.py describes, or 0 for unreadable memory. */
static int64_t sum_payload(struct kv_context *context, const struct kv_wqe *work)
{
    char *piece = (char *)context->piece;
    struct sums sums = {0, 0};
    size_t filled = 0;

    for (int64_t i = 0; i < work->num_sge; i++) {
        for (size_t done = 0, length = work->sge_length[i]; done < length;) {
            size_t room = sizeof context->piece - filled;
            size_t nbytes = length - done < room ? length - done : room;
            if (!kv_peek(context, piece + filled, work->sge_addr[i] + done, nbytes))
                return 0;
            done += nbytes;
            filled = (filled + nbytes) % sizeof context->piece;
            if (!filled)
                sums = add_to_sums(sums, context->piece, sizeof context->piece);
        }
    }
    sums = add_to_sums(sums, context->piece, filled);
    return 1 + ((sums.weighted & KV_SUM_MASK) ^ (sums.plain & KV_SUM_MASK) << KV_SUM_SHIFT);
}

static bool uses_mkey(struct kv_context *context, const struct kv_wqe *work)
{
    for (int64_t i = 0; i < work->num_sge; i++)
        if (kv_is_mkey(context, work->sge_lkey[i]))
            return true;
    return false;
}

void kv_sanitize_send(struct kv_context *context, struct kv_qp *qp, struct kv_wqe *work)
{
    static uint8_t posts[KV_PLACES];
    uint8_t *count = &posts[work->origin % KV_PLACES];

    STORE(context->is_new_line, work->num_sge && LOAD(*count) < KV_FIRST_POSTS);
    if (context->is_new_line) {
        STORE(*count, LOAD(*count) + 1);
        context->awaits_server = true;
    }
    if (uses_mkey(context, work)) /* only the server knows the memory behind it */
        context->awaits_server = true;
    else if (!kv_fetches(work->opcode) && work->num_sge && work->length > KV_EXEMPT_BYTES)
        work->posted_sum = sum_payload(context, work);
    if (work->num_sge) {
        if (!pthread_equal(LOAD(context->holder), pthread_self()))
            STORE(context->page->poster, syscall(SYS_gettid));
        STORE(context->holder, pthread_self());
        STORE(context->may_release, true);
    }
    kv_lend_send(context, qp, work);
}
