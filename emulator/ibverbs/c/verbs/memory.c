/* Protection domains, memory regions and windows. */
#include "objects.h"

enum { POPULATE_READ = 22, POPULATE_WRITE = 23 }; /* madvise, since Linux 5.14 */
/* The first bits end with IBV_ACCESS_FLUSH_PERSISTENT, which older headers lack. */
#define KNOWN_ACCESS (0x3ff | IBV_ACCESS_RELAXED_ORDERING)
#define HINTS (IBV_ACCESS_OPTIONAL_RANGE & ~IBV_ACCESS_RELAXED_ORDERING)

static struct ibv_pd *alloc_pd(struct ibv_context *context, bool is_default)
{
    struct ibv_pd *pd = malloc(sizeof *pd);
    struct kv_reply reply;
    int error = pd ? ASK(context, &reply, "alloc_pd", is_default) : ENOMEM;

    if (error)
        return kv_discard(pd, error);
    *pd = (struct ibv_pd){context, reply.words[0]};
    return pd;
}

struct ibv_pd *ibv_alloc_pd(struct ibv_context *context) { return alloc_pd(context, false); }

/* The domain that librdmacm keeps for each device. It is no leak of the program. */
struct ibv_pd *kvlane_alloc_default_pd(struct ibv_context *context)
{
    return alloc_pd(context, true);
}

int ibv_dealloc_pd(struct ibv_pd *pd)
{
    return kv_free_unless(DESTROY(pd->context, "dealloc_pd", pd->handle), pd);
}

/* Fault the pages in, as pinning does; return false if they lack the access. */
static bool populate(void *address, size_t nbytes, bool writes)
{
    size_t lead = (uintptr_t)address % sysconf(_SC_PAGESIZE);
    void *first = (char *)address - lead;

    if (madvise(first, 0, POPULATE_READ) != 0)
        return msync(first, lead + nbytes, MS_ASYNC) == 0;
    return madvise(first, lead + nbytes, writes ? POPULATE_WRITE : POPULATE_READ) == 0;
}

/* Check a range and its access, and drop the flags that are only hints. */
static int prepare(struct kv_mr *mr)
{
    if (mr->access & IBV_ACCESS_ON_DEMAND && mr->public.length == SIZE_MAX)
        return LACKS("reg_mr", "implicit regions; register each range");
    mr->is_pinned &= !(mr->access & IBV_ACCESS_ON_DEMAND);
    mr->access &= ~(HINTS | IBV_ACCESS_HUGETLB | IBV_ACCESS_ON_DEMAND);
    if (mr->access & ~KNOWN_ACCESS)
        return REFUSE("reg_mr", EINVAL, "the access flags %#x are unknown; leave them out",
                      mr->access & ~KNOWN_ACCESS);
    if (mr->iova != (uintptr_t)mr->public.addr || mr->access & IBV_ACCESS_ZERO_BASED)
        kv_context_of(mr->public.context)->has_other_addresses = true;
    bool writes = mr->access & IBV_ACCESS_LOCAL_WRITE;
    if (!mr->public.length || populate(mr->public.addr, mr->public.length, writes))
        return 0;
    return REFUSE("reg_mr", EFAULT, "the %zu bytes at %p are not all %s; register mapped memory",
                  mr->public.length, mr->public.addr, writes ? "writable" : "readable");
}

struct ibv_mr *ibv_reg_mr_iova2(struct ibv_pd *pd, void *address, size_t nbytes, uint64_t iova,
                                unsigned access)
{
    struct kv_mr *mr = malloc(sizeof *mr);
    struct kv_reply reply;

    if (!mr)
        return NULL;
    *mr = (struct kv_mr){
        .public = {.context = pd->context, .pd = pd, .addr = address, .length = nbytes},
        .access = access,
        .iova = iova,
        .is_pinned = true};
    int error = prepare(mr) ?: ASK(pd->context, &reply, "reg_mr", pd->handle, (intptr_t)address,
                                   nbytes, iova, mr->access, mr->is_pinned);
    if (error)
        return kv_discard(mr, error);
    mr->public.handle = mr->public.lkey = mr->public.rkey = reply.words[0];
    kv_pin(mr);
    return &mr->public;
}

struct ibv_mr *(ibv_reg_mr_iova)(struct ibv_pd *pd, void *address, size_t nbytes, uint64_t iova,
                                 int access)
{
    return ibv_reg_mr_iova2(pd, address, nbytes, iova, access);
}

struct ibv_mr *(ibv_reg_mr)(struct ibv_pd *pd, void *address, size_t nbytes, int access)
{
    return ibv_reg_mr_iova2(pd, address, nbytes, (uintptr_t)address, access);
}

/* The region keeps its keys, which peers may hold. A failure changes nothing. */
int ibv_rereg_mr(struct ibv_mr *mr, int flags, struct ibv_pd *pd, void *address, size_t nbytes,
                 int access)
{
    struct kv_mr changed = *(struct kv_mr *)mr;

    if (changed.mapping) {
        REFUSE("rereg_mr", EINVAL, "the region is a dma-buf; deregister it, and register it anew");
        return IBV_REREG_MR_ERR_INPUT;
    }
    if (flags & IBV_REREG_MR_CHANGE_TRANSLATION) {
        changed.public.addr = address;
        changed.public.length = nbytes;
        changed.iova = (uintptr_t)address;
    }
    if (flags & IBV_REREG_MR_CHANGE_PD)
        changed.public.pd = pd;
    if (flags & IBV_REREG_MR_CHANGE_ACCESS)
        changed.access = access;
    int error = flags & ~IBV_REREG_MR_FLAGS_SUPPORTED
                    ? REFUSE("rereg_mr", EINVAL, "the flags %#x include an unknown one", flags)
                    : prepare(&changed);
    if (!error)
        error = ASK(mr->context, NULL, "rereg_mr", mr->handle, changed.public.pd->handle,
                    (intptr_t)changed.public.addr, changed.public.length, changed.iova,
                    changed.access);
    if (kv_minus_one(error))
        return IBV_REREG_MR_ERR_INPUT;
    struct kv_mr *own = (struct kv_mr *)mr;
    kv_unpin(own);
    own->public = changed.public;
    own->access = changed.access;
    own->iova = changed.iova;
    kv_pin(own);
    return 0;
}

int ibv_dereg_mr(struct ibv_mr *mr)
{
    int error = DESTROY(mr->context, "dereg_mr", mr->handle);

    if (!error) {
        kv_unpin((struct kv_mr *)mr);
        kv_unmap_dma_buffer((struct kv_mr *)mr);
    }
    return kv_free_unless(error, mr);
}

static struct ibv_mw *alloc_mw(struct ibv_pd *pd, enum ibv_mw_type type)
{
    struct ibv_mw *mw = malloc(sizeof *mw);
    struct kv_reply reply;
    int error = mw ? ASK(pd->context, &reply, "alloc_mw", pd->handle, type) : ENOMEM;

    if (error)
        return kv_discard(mw, error);
    *mw = (struct ibv_mw){pd->context, pd, reply.words[0], reply.words[0], type};
    return mw;
}

static int dealloc_mw(struct ibv_mw *mw)
{
    return kv_free_unless(DESTROY(mw->context, "dealloc_mw", mw->handle), mw);
}

static int bind_mw(struct ibv_qp *qp, struct ibv_mw *mw, struct ibv_mw_bind *bind)
{
    struct ibv_send_wr *refused, wr = {.wr_id = bind->wr_id,
                                       .opcode = IBV_WR_BIND_MW,
                                       .send_flags = bind->send_flags,
                                       .bind_mw = {mw, ibv_inc_rkey(mw->rkey), bind->bind_info}};
    int error = ibv_post_send(qp, &wr, &refused);

    if (!error)
        mw->rkey = wr.bind_mw.rkey;
    return error;
}

void kv_add_windows(struct verbs_context *verbs)
{
    verbs->context.ops.alloc_mw = alloc_mw;
    verbs->context.ops.dealloc_mw = dealloc_mw;
    verbs->context.ops.bind_mw = bind_mw;
}
