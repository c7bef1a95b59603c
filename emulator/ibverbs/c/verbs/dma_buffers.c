/* ibv_reg_dmabuf_mr, for any descriptor that can be mapped.
 *
 * The library maps the range for itself, so the region outlasts the descriptor. */
#include "objects.h"

#include <sys/stat.h>

#define DMA_ACCESS                                                                                 \
    (IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_WRITE | IBV_ACCESS_REMOTE_READ |                   \
     IBV_ACCESS_REMOTE_ATOMIC | IBV_ACCESS_RELAXED_ORDERING)
#define BAD(error, ...) REFUSE("reg_dmabuf_mr", error, __VA_ARGS__)

struct kv_mapping {
    void *start;
    size_t nbytes;
    struct kv_mapping *next, **link; /* the list of its context */
};

static int check_range(int fd, unsigned long long offset, size_t nbytes, unsigned long long iova)
{
    struct stat file;

    if (fd < 0)
        return EBADF; /* no mistake: UCX and NCCL look for dma-buf so */
    if (fstat(fd, &file))
        return BAD(EBADF, "the descriptor %d is not open; close it only after this call", fd);
    unsigned long long file_bytes = S_ISCHR(file.st_mode) ? INT64_MAX : file.st_size;
    if (!nbytes || offset > file_bytes || nbytes > file_bytes - offset)
        return BAD(EINVAL, "the range has %zu bytes at %llu; choose some of the buffer's %llu",
                   nbytes, offset, file_bytes);
    if ((offset - iova) % getpagesize())
        return BAD(EINVAL, "offset %#llx and iova %#llx differ within a page; align them alike",
                   offset, iova);
    return 0;
}

static int map(struct kv_mr *mr, int fd, uint64_t offset)
{
    struct kv_context *context = kv_context_of(mr->public.context);
    size_t lead = offset % getpagesize(), nbytes = lead + mr->public.length;
    bool writes = mr->access & IBV_ACCESS_LOCAL_WRITE;
    struct kv_mapping *mapping = malloc(sizeof *mapping);

    if (!mapping)
        return ENOMEM;
    void *start =
        mmap(NULL, nbytes, PROT_READ | (writes ? PROT_WRITE : 0), MAP_SHARED, fd, offset - lead);
    if (start == MAP_FAILED) {
        int error = errno;
        free(mapping);
        return BAD(error == ENOMEM ? ENOMEM : EINVAL,
                   "the descriptor %d cannot be mapped for %s (%s); pass a memfd, for example", fd,
                   writes ? "writing" : "reading", strerror(error));
    }
    pthread_mutex_lock(&context->tables_lock);
    *mapping = (struct kv_mapping){start, nbytes, context->mappings, &context->mappings};
    if (mapping->next)
        mapping->next->link = &mapping->next;
    context->mappings = mr->mapping = mapping;
    pthread_mutex_unlock(&context->tables_lock);
    return 0;
}

static void release(struct kv_mapping *mapping)
{
    if ((*mapping->link = mapping->next))
        mapping->next->link = mapping->link;
    munmap(mapping->start, mapping->nbytes);
    free(mapping);
}

void kv_unmap_dma_buffer(struct kv_mr *mr)
{
    if (!mr->mapping)
        return;
    struct kv_context *context = kv_context_of(mr->public.context);
    pthread_mutex_lock(&context->tables_lock);
    release(mr->mapping);
    pthread_mutex_unlock(&context->tables_lock);
}

void kv_unmap_dma_buffers(struct kv_context *context)
{
    while (context->mappings)
        release(context->mappings);
}

struct ibv_mr *ibv_reg_dmabuf_mr(struct ibv_pd *pd, uint64_t offset, size_t nbytes, uint64_t iova,
                                 int fd, int access)
{
    struct kv_context *context = kv_context_of(pd->context);
    struct kv_reply reply;
    int error = kv_context_error(context) ?: check_range(fd, offset, nbytes, iova);

    if (!error && access & ~DMA_ACCESS)
        error = BAD(EINVAL, "a dma-buf cannot have the access flags %#x; leave them out",
                    access & ~DMA_ACCESS);
    struct kv_mr *mr = error ? NULL : malloc(sizeof *mr);
    if (!mr)
        return kv_null(error ?: ENOMEM);
    *mr = (struct kv_mr){
        .public = {.context = pd->context, .pd = pd, .addr = (void *)offset, .length = nbytes},
        .access = access,
        .iova = iova};
    error = map(mr, fd, offset)
                ?: ASK(pd->context, &reply, "reg_mr", pd->handle,
                       (intptr_t)mr->mapping->start + offset % getpagesize(), nbytes, iova, access,
                       mr->is_pinned);
    if (error) {
        kv_unmap_dma_buffer(mr);
        return kv_discard(mr, error);
    }
    context->has_other_addresses = true;
    mr->public.handle = mr->public.lkey = mr->public.rkey = reply.words[0];
    return &mr->public;
}
