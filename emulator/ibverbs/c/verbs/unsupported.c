/* Functions that must exist for programs to load, and that fail with EOPNOTSUPP.
 * They ignore their arguments, so this file does without verbs.h. */
#include "channel.h"
#include "register_driver.h"

#define NO_OBJECT(name, feature) void *name(void) { return kv_null(LACKS(#name, feature)); }
#define MINUS_ONE(name, feature) int name(void) { return kv_minus_one(LACKS(#name, feature)); }
#define REFUSED(name, feature) int name(void) { return LACKS(#name, feature); }

#define COUNTERS "completion counters"
#define DMA_BUF "dma-bufs of its own; give ibv_reg_dmabuf_mr a memfd"
#define ECE "enhanced connection establishment"
#define IMPORTS "imported objects; open the device in each process"
#define MULTICAST "multicast groups; send to each peer"
#define PROVIDERS "vendor's interface; use plain verbs"

NO_OBJECT(ibv_create_comp_cntr, COUNTERS) REFUSED(ibv_destroy_comp_cntr, COUNTERS)
REFUSED(_ibv_query_comp_cntr_caps, COUNTERS) REFUSED(ibv_qp_attach_comp_cntr, COUNTERS)
REFUSED(ibv_inc_comp_cntr, COUNTERS) REFUSED(ibv_inc_err_comp_cntr, COUNTERS)
REFUSED(ibv_read_comp_cntr, COUNTERS) REFUSED(ibv_read_err_comp_cntr, COUNTERS)
REFUSED(ibv_set_comp_cntr, COUNTERS) REFUSED(ibv_set_err_comp_cntr, COUNTERS)

NO_OBJECT(ibv_dmabuf_heap_alloc, DMA_BUF)
NO_OBJECT(ibv_dmabuf_heap_cc_shared_init, DMA_BUF) MINUS_ONE(ibv_dm_export_dmabuf_fd, DMA_BUF)
MINUS_ONE(ibv_export_buf_dmabuf_fd, DMA_BUF)
NO_OBJECT(ibv_alloc_dmah, "DMA handles") REFUSED(ibv_dealloc_dmah, "DMA handles")

NO_OBJECT(ibv_import_device, IMPORTS) NO_OBJECT(ibv_import_dm, IMPORTS)
NO_OBJECT(ibv_import_mr, IMPORTS) NO_OBJECT(ibv_import_pd, IMPORTS)
REFUSED(ibv_unimport_dm, IMPORTS) REFUSED(ibv_unimport_mr, IMPORTS)
REFUSED(ibv_unimport_pd, IMPORTS)

REFUSED(ibv_attach_mcast, MULTICAST) REFUSED(ibv_detach_mcast, MULTICAST)
REFUSED(ibv_query_ece, ECE) REFUSED(ibv_set_ece, ECE)
REFUSED(ibv_resolve_eth_l2_from_gid, "Ethernet addresses")

NO_OBJECT(_verbs_init_and_alloc_context, PROVIDERS) NO_OBJECT(verbs_open_device, PROVIDERS)
MINUS_ONE(ibv_read_ibdev_sysfs_file, PROVIDERS)

/* 0 promises no order among the bytes of one message. */
int ibv_query_qp_data_in_order(void) { return 0; }

/* Providers such as libmlx5 import the rest, and call it only for their own hardware. */
bool verbs_allow_disassociate_destroy;

#define PRIVATE(name) int name(void) { return errno = EOPNOTSUPP; }

PRIVATE(__ioctl_final_num_attrs) PRIVATE(__verbs_log) PRIVATE(execute_ioctl)
PRIVATE(ibv_cmd_advise_mr) PRIVATE(ibv_cmd_alloc_dm) PRIVATE(ibv_cmd_alloc_dmah)
PRIVATE(ibv_cmd_alloc_mw) PRIVATE(ibv_cmd_alloc_pd) PRIVATE(ibv_cmd_attach_mcast)
PRIVATE(ibv_cmd_close_xrcd) PRIVATE(ibv_cmd_create_ah) PRIVATE(ibv_cmd_create_comp_cntr)
PRIVATE(ibv_cmd_create_counters) PRIVATE(ibv_cmd_create_cq) PRIVATE(ibv_cmd_create_cq_ex)
PRIVATE(ibv_cmd_create_cq_ex2) PRIVATE(ibv_cmd_create_flow) PRIVATE(ibv_cmd_create_flow_action_esp)
PRIVATE(ibv_cmd_create_qp) PRIVATE(ibv_cmd_create_qp_ex) PRIVATE(ibv_cmd_create_qp_ex2)
PRIVATE(ibv_cmd_create_rwq_ind_table) PRIVATE(ibv_cmd_create_srq) PRIVATE(ibv_cmd_create_srq_ex)
PRIVATE(ibv_cmd_create_wq) PRIVATE(ibv_cmd_dealloc_mw) PRIVATE(ibv_cmd_dealloc_pd)
PRIVATE(ibv_cmd_dereg_mr) PRIVATE(ibv_cmd_destroy_ah) PRIVATE(ibv_cmd_destroy_comp_cntr)
PRIVATE(ibv_cmd_destroy_counters) PRIVATE(ibv_cmd_destroy_cq) PRIVATE(ibv_cmd_destroy_flow)
PRIVATE(ibv_cmd_destroy_flow_action) PRIVATE(ibv_cmd_destroy_qp)
PRIVATE(ibv_cmd_destroy_rwq_ind_table) PRIVATE(ibv_cmd_destroy_srq) PRIVATE(ibv_cmd_destroy_wq)
PRIVATE(ibv_cmd_detach_mcast) PRIVATE(ibv_cmd_export_dmabuf_fd) PRIVATE(ibv_cmd_free_dm)
PRIVATE(ibv_cmd_free_dmah) PRIVATE(ibv_cmd_get_context) PRIVATE(ibv_cmd_inc_comp_cntr)
PRIVATE(ibv_cmd_inc_err_comp_cntr) PRIVATE(ibv_cmd_modify_cq)
PRIVATE(ibv_cmd_modify_flow_action_esp) PRIVATE(ibv_cmd_modify_qp) PRIVATE(ibv_cmd_modify_qp_ex)
PRIVATE(ibv_cmd_modify_srq) PRIVATE(ibv_cmd_modify_wq) PRIVATE(ibv_cmd_open_qp)
PRIVATE(ibv_cmd_open_xrcd) PRIVATE(ibv_cmd_poll_cq) PRIVATE(ibv_cmd_post_recv)
PRIVATE(ibv_cmd_post_send) PRIVATE(ibv_cmd_post_srq_recv) PRIVATE(ibv_cmd_qp_attach_comp_cntr)
PRIVATE(ibv_cmd_query_comp_cntr_caps) PRIVATE(ibv_cmd_query_context) PRIVATE(ibv_cmd_query_device)
PRIVATE(ibv_cmd_query_device_any) PRIVATE(ibv_cmd_query_device_ex) PRIVATE(ibv_cmd_query_mr)
PRIVATE(ibv_cmd_query_port) PRIVATE(ibv_cmd_query_port_speed) PRIVATE(ibv_cmd_query_qp)
PRIVATE(ibv_cmd_query_srq) PRIVATE(ibv_cmd_read_comp_cntr) PRIVATE(ibv_cmd_read_counters)
PRIVATE(ibv_cmd_read_err_comp_cntr) PRIVATE(ibv_cmd_reg_dm_mr) PRIVATE(ibv_cmd_reg_dmabuf_mr)
PRIVATE(ibv_cmd_reg_mr) PRIVATE(ibv_cmd_reg_mr_ex) PRIVATE(ibv_cmd_req_notify_cq)
PRIVATE(ibv_cmd_rereg_mr) PRIVATE(ibv_cmd_resize_cq) PRIVATE(ibv_cmd_set_comp_cntr)
PRIVATE(ibv_cmd_set_err_comp_cntr) PRIVATE(ibv_copy_ah_attr_from_kern)
PRIVATE(ibv_copy_path_rec_from_kern) PRIVATE(ibv_copy_path_rec_to_kern)
PRIVATE(ibv_copy_qp_attr_from_kern) PRIVATE(ibv_dmabuf_heap_destroy) PRIVATE(ibv_dmabuf_heap_free)
PRIVATE(ibv_get_fw_ver) PRIVATE(verbs_init_cq) PRIVATE(verbs_set_ops) PRIVATE(verbs_uninit_context)
