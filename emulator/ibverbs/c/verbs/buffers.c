/* ibv_alloc_buf and ibv_reg_mr_ex.
 *
 * Older headers lack these functions, so this file has its own types and names for them. */
#include "objects.h"

enum { WITH_IOVA = 1 << 0, WITH_ADDRESS = 1 << 1, WITH_BUFFER = 1 << 5 };
enum { WITH_FD = 1 << 2, WITH_FD_OFFSET = 1 << 3 };

struct kv_buffer {
    struct ibv_pd *pd;
    char *start;
    size_t nbytes;
};

/* The layout of ibv_mr_init_attr. A program's header may end before `buffer`. */
struct kv_region_wish {
    size_t nbytes;
    int access;
    uint64_t given, iova;
    char *address;
    int fd;
    uint64_t fd_offset;
    void *dma_handle;
    struct kv_buffer *buffer;
};

void *kv_alloc_buf(struct ibv_pd *, size_t, struct kv_buffer **) __asm__("ibv_alloc_buf");
void kv_free_buf(struct kv_buffer *) __asm__("ibv_free_buf");
struct ibv_mr *kv_reg_mr_ex(struct ibv_pd *, struct kv_region_wish *) __asm__("ibv_reg_mr_ex");
struct ibv_mr *kv_reg_buf_mr(struct ibv_pd *, struct kv_buffer *, void *, size_t,
                             int) __asm__("ibv_reg_buf_mr");

void *kv_alloc_buf(struct ibv_pd *pd, size_t nbytes, struct kv_buffer **result)
{
    struct kv_buffer *buffer = malloc(sizeof *buffer);

    if (!buffer)
        return NULL;
    void *start = mmap(NULL, nbytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (start == MAP_FAILED)
        return kv_discard(buffer, REFUSE("alloc_buf", errno, "%zu bytes cannot be mapped", nbytes));
    *buffer = (struct kv_buffer){pd, start, nbytes};
    *result = buffer;
    return start;
}

void kv_free_buf(struct kv_buffer *buffer)
{
    munmap(buffer->start, buffer->nbytes);
    free(buffer);
}

static bool holds(const struct kv_buffer *buffer, const char *address, size_t nbytes)
{
    size_t offset = (uintptr_t)address - (uintptr_t)buffer->start;
    return offset <= buffer->nbytes && nbytes <= buffer->nbytes - offset;
}

struct ibv_mr *kv_reg_mr_ex(struct ibv_pd *pd, struct kv_region_wish *wish)
{
    if (wish->given & ~(WITH_IOVA | WITH_ADDRESS | WITH_BUFFER | WITH_FD | WITH_FD_OFFSET))
        return kv_null(LACKS("reg_mr_ex", "DMA handles; leave them out of comp_mask"));
    if (wish->given == (WITH_IOVA | WITH_FD | WITH_FD_OFFSET))
        return ibv_reg_dmabuf_mr(pd, wish->fd_offset, wish->nbytes, wish->iova, wish->fd,
                                 wish->access);
    if (wish->given & (WITH_FD | WITH_FD_OFFSET))
        return kv_null(REFUSE("reg_mr_ex", EINVAL,
                              "comp_mask does not fit a dma-buf; give fd, fd_offset and iova"));
    if (!(wish->given & WITH_ADDRESS))
        return kv_null(REFUSE("reg_mr_ex", EINVAL, "addr is not in comp_mask; add it"));
    if (wish->given & WITH_BUFFER &&
        (wish->buffer->pd != pd || !holds(wish->buffer, wish->address, wish->nbytes)))
        return kv_null(REFUSE("reg_buf_mr", EINVAL,
                              "the range or the protection domain is not the buffer's"));
    uint64_t iova = wish->given & WITH_IOVA ? wish->iova : (uintptr_t)wish->address;
    return ibv_reg_mr_iova2(pd, wish->address, wish->nbytes, iova, wish->access);
}

struct ibv_mr *kv_reg_buf_mr(struct ibv_pd *pd, struct kv_buffer *buffer, void *address,
                             size_t nbytes, int access)
{
    return kv_reg_mr_ex(pd, &(struct kv_region_wish){nbytes, access, WITH_ADDRESS | WITH_BUFFER,
                                                     .address = address, .buffer = buffer});
}
