/* The calls that make and end a connection, and its options. */
#include "ids.h"

enum { MAX_RETRIES = 7 };

static const struct rdma_conn_param largest = {.responder_resources = RDMA_MAX_RESP_RES,
                                               .initiator_depth = RDMA_MAX_INIT_DEPTH,
                                               .retry_count = MAX_RETRIES,
                                               .rnr_retry_count = MAX_RETRIES};

static int retries(int wanted) { return wanted < MAX_RETRIES ? wanted : MAX_RETRIES; }

static int offer(struct rdma_cm_id *id, const char *name, const struct rdma_conn_param *given)
{
    if (!given && !id->qp && id->ps != RDMA_PS_UDP)
        return REFUSE(name, EINVAL, "the ID has no queue pair; create one, or pass its number");
    given = given ?: &largest;
    struct kv_offer request = {(intptr_t)id,
                               {.responder_resources = given->responder_resources,
                                .initiator_depth = given->initiator_depth,
                                .flow_control = given->flow_control,
                                .retry_count = retries(given->retry_count),
                                .rnr_retry_count = retries(given->rnr_retry_count),
                                .srq = id->qp ? id->qp->srq != NULL : given->srq,
                                .qp_num = id->qp ? id->qp->qp_num : given->qp_num}};
    struct kv_private_data *data = &request.parameters.data;

    if (given->private_data)
        memcpy(data->bytes, given->private_data, data->length = given->private_data_len);
    return ASK_STRUCT(NULL, name, request);
}

int rdma_connect(struct rdma_cm_id *id, struct rdma_conn_param *given)
{
    return kv_minus_one(COMPLETED(id, offer(id, "connect", given)));
}

int rdma_accept(struct rdma_cm_id *id, struct rdma_conn_param *given)
{
    if (id->ps == RDMA_PS_UDP) {
        int error = offer(id, "accept", given);
        if (!error && kv_id_of(id)->is_synchronous)
            kv_drop_event(id); /* no later event replaces the request's */
        return kv_minus_one(error);
    }
    int error = id->qp ? kv_start_qp(id, given) : 0;
    return kv_minus_one(error ?: COMPLETED(id, offer(id, "accept", given)));
}

int rdma_reject(struct rdma_cm_id *id, const void *data, uint8_t length)
{
    struct rdma_conn_param given = {.private_data = data, .private_data_len = length};
    return kv_minus_one(offer(id, "reject", &given));
}

int rdma_establish(struct rdma_cm_id *id)
{
    if (id->qp)
        return INVALID("an ID with a queue pair establishes by itself; leave the call out");
    return kv_minus_one(ASK(id, NULL, "establish"));
}

/* Nothing is to be done: the REP is repeated until the peer's RTU arrives. */
int rdma_notify(struct rdma_cm_id *id, enum ibv_event_type event)
{
    return event == IBV_EVENT_COMM_EST ? 0 : INVALID("the event is not IBV_EVENT_COMM_EST");
}

int rdma_disconnect(struct rdma_cm_id *id)
{
    if (id->ps == RDMA_PS_UDP)
        return INVALID("an ID of RDMA_PS_UDP has no connection; destroy it instead");
    return kv_minus_one(kv_fail_qp(id) ?: COMPLETED(id, ASK(id, NULL, "disconnect")));
}

int rdma_set_option(struct rdma_cm_id *id, int level, int name, void *value, size_t length)
{
    bool is_flag = name == RDMA_OPTION_ID_REUSEADDR || name == RDMA_OPTION_ID_AFONLY;

    if (level != RDMA_OPTION_ID || name < 0 || name > RDMA_OPTION_ID_ACK_TIMEOUT)
        return kv_minus_one(LACKS(__func__, "options but TOS, REUSEADDR, AFONLY and ACK_TIMEOUT"));
    if (!value || length != (is_flag ? sizeof(int) : sizeof(uint8_t)))
        return INVALID("the value has %zu bytes; pass %s", length, is_flag ? "an int" : "one byte");
    int number = is_flag ? *(int *)value : *(uint8_t *)value;
    return kv_minus_one(ASK(id, NULL, "set_option", name, number));
}
