/* The plan ends the device at the first completion queue. A second ID must work. */
#include <assert.h>
#include <errno.h>
#include <rdma/rdma_cma.h>

static struct ibv_context *context_of_new_id(void)
{
    struct sockaddr_in loopback = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}, {0}};
    struct rdma_cm_id *id;

    assert(!rdma_create_id(NULL, &id, NULL, RDMA_PS_TCP));
    assert(!rdma_bind_addr(id, (struct sockaddr *)&loopback));
    return id->verbs;
}

int main(void)
{
    struct ibv_context *first = context_of_new_id();

    assert(context_of_new_id() == first);
    assert(!ibv_create_cq(first, 1, NULL, NULL, 0) && errno == EIO);
    assert(ibv_create_cq(context_of_new_id(), 1, NULL, NULL, 0));
    return 0;
}
