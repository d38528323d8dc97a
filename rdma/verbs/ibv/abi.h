// The part of the binary interface of libibverbs.so.1 and librdmacm.so.1 that kvd uses. With these
// declarations, a build needs nothing from rdma-core. The interface cannot change under those names,
// because every program that was ever compiled against the libraries depends on it.
//
// Names are those of the manual pages. Members called unusedN only take up space, and must be zero in
// a struct that kvd passes to a library. A struct that a library allocates ends after the last member
// that kvd reads, so it must never be copied or allocated here.
//
// TestABI compares every struct, member, constant and function with the real headers. It finds them in
// the compiler's debug information, so constants must be enumerators and not macros.
#ifndef KVD_IBV_ABI_H
#define KVD_IBV_ABI_H

#include <stddef.h>
#include <stdint.h>
#include <sys/socket.h>

// Integers in network byte order.
typedef uint16_t kvd_be16;
typedef uint32_t kvd_be32;
typedef unsigned long long kvd_be64;

// Work requests and completions.

enum {
	IBV_WR_RDMA_WRITE = 0,
	IBV_WR_SEND = 2,
	IBV_WR_SEND_WITH_IMM = 3,
	IBV_WR_RDMA_READ = 4,
	IBV_WR_ATOMIC_CMP_AND_SWP = 5,
	IBV_WR_ATOMIC_FETCH_AND_ADD = 6,
};

enum {
	IBV_SEND_FENCE = 0x1,
	IBV_SEND_SIGNALED = 0x2,
	IBV_SEND_SOLICITED = 0x4,
	IBV_SEND_INLINE = 0x8,
};

enum { IBV_WC_WITH_IMM = 0x2 };

struct ibv_sge {
	uint64_t addr;
	uint32_t length, lkey;
};

struct ibv_send_wr {
	uint64_t wr_id;
	struct ibv_send_wr *next;
	struct ibv_sge *sg_list;
	int32_t num_sge;
	uint32_t opcode, send_flags;
	kvd_be32 imm_data;
	union {
		struct {
			uint64_t remote_addr;
			uint32_t rkey;
		} rdma;
		struct {
			uint64_t remote_addr, compare_add, swap;
			uint32_t rkey;
		} atomic;
	} wr;
	uint64_t unused1[7];
};

struct ibv_recv_wr {
	uint64_t wr_id;
	struct ibv_recv_wr *next;
	struct ibv_sge *sg_list;
	int32_t num_sge;
};

struct ibv_wc {
	uint64_t wr_id;
	uint32_t status, opcode, vendor_err, byte_len;
	kvd_be32 imm_data;
	uint32_t qp_num;
	uint32_t unused1;
	uint32_t wc_flags;
	uint32_t unused2[2];
};

// The objects that libibverbs allocates.

enum { IBV_TRANSPORT_IWARP = 1 };

struct ibv_device {
	void *unused1[2];
	int32_t node_type, transport_type;
};

struct ibv_pd {
	struct ibv_context *context;
};

struct ibv_mr {
	void *unused1[4];
	uint32_t unused2;
	uint32_t lkey, rkey;
};

struct ibv_comp_channel {
	void *unused1;
	int32_t fd;
};

struct ibv_cq {
	struct ibv_context *context;
	void *unused1[2];
	uint32_t unused2;
	int32_t cqe;
};

struct ibv_qp {
	struct ibv_context *context;
	void *unused1[5];
	uint32_t unused2;
	uint32_t qp_num;
};

// The library exports no functions for the data path. Programs call the driver through this table.
struct ibv_context_ops {
	void *unused1[11];
	int (*poll_cq)(struct ibv_cq *, int, struct ibv_wc *);
	int (*req_notify_cq)(struct ibv_cq *, int);
	void *unused2[12];
	int (*post_send)(struct ibv_qp *, struct ibv_send_wr *, struct ibv_send_wr **);
	int (*post_recv)(struct ibv_qp *, struct ibv_recv_wr *, struct ibv_recv_wr **);
	void *unused3[5];
};

struct ibv_context {
	struct ibv_device *device;
	struct ibv_context_ops ops;
	uint32_t unused1;
	int32_t async_fd, num_comp_vectors;
};

// Attributes of devices and ports.

struct ibv_device_attr {
	char fw_ver[64];
	kvd_be64 node_guid;
	uint64_t unused1;
	uint64_t max_mr_size, page_size_cap;
	uint32_t vendor_id, vendor_part_id, hw_ver;
	int32_t max_qp, max_qp_wr;
	uint32_t device_cap_flags;
	int32_t max_sge;
	uint32_t unused2;
	int32_t max_cq, max_cqe, max_mr, max_pd, max_qp_rd_atom;
	uint32_t unused3;
	int32_t max_res_rd_atom, max_qp_init_rd_atom;
	uint32_t unused4;
	uint32_t atomic_cap;
	uint32_t unused5[2];
	int32_t max_mw;
	uint32_t unused6[11];
	uint16_t max_pkeys;
	uint8_t local_ca_ack_delay, phys_port_cnt;
};

// The real struct grows from release to release. The exported ibv_query_port fills in only the part
// that ends with flags, which the headers name but do not define. Since no test can check the size of
// that part, this struct has room for the whole.
struct _compat_ibv_port_attr;
struct ibv_port_attr {
	uint32_t state, max_mtu, active_mtu;
	int32_t gid_tbl_len;
	uint32_t unused1;
	uint32_t max_msg_sz;
	uint32_t unused2[2];
	uint16_t pkey_tbl_len, lid, sm_lid;
	uint8_t lmc;
	uint8_t unused3;
	uint8_t sm_sl;
	uint8_t unused4[2];
	uint8_t active_width, active_speed, phys_state, link_layer, flags;
	uint32_t unused5[20];
};

union ibv_gid {
	uint8_t raw[16];
	uint64_t unused1; // sets the alignment
};

struct ibv_gid_entry {
	union ibv_gid gid;
	uint32_t unused1[2];
	uint32_t gid_type, ndev_ifindex;
};

// Asynchronous events.

// These concern a queue pair.
enum {
	IBV_EVENT_QP_FATAL = 1,
	IBV_EVENT_QP_REQ_ERR = 2,
	IBV_EVENT_QP_ACCESS_ERR = 3,
	IBV_EVENT_COMM_EST = 4,
	IBV_EVENT_SQ_DRAINED = 5,
	IBV_EVENT_PATH_MIG = 6,
	IBV_EVENT_PATH_MIG_ERR = 7,
	IBV_EVENT_QP_LAST_WQE_REACHED = 16,
};

// These concern a port.
enum {
	IBV_EVENT_PORT_ACTIVE = 9,
	IBV_EVENT_PORT_ERR = 10,
	IBV_EVENT_LID_CHANGE = 11,
	IBV_EVENT_PKEY_CHANGE = 12,
	IBV_EVENT_SM_CHANGE = 13,
	IBV_EVENT_CLIENT_REREGISTER = 17,
	IBV_EVENT_GID_CHANGE = 18,
};

struct ibv_async_event {
	union {
		struct ibv_qp *qp;
		int32_t port_num;
	} element;
	uint32_t event_type;
};

// Attributes of queue pairs.

enum { IBV_QPT_RC = 2 };

enum { IBV_QPS_INIT = 1, IBV_QPS_RTR = 2, IBV_QPS_RTS = 3 };

// These tell ibv_modify_qp which attributes to set.
enum {
	IBV_QP_STATE = 0x1,
	IBV_QP_ACCESS_FLAGS = 0x8,
	IBV_QP_PKEY_INDEX = 0x10,
	IBV_QP_PORT = 0x20,
	IBV_QP_AV = 0x80,
	IBV_QP_PATH_MTU = 0x100,
	IBV_QP_TIMEOUT = 0x200,
	IBV_QP_RETRY_CNT = 0x400,
	IBV_QP_RNR_RETRY = 0x800,
	IBV_QP_RQ_PSN = 0x1000,
	IBV_QP_MAX_QP_RD_ATOMIC = 0x2000,
	IBV_QP_MIN_RNR_TIMER = 0x8000,
	IBV_QP_SQ_PSN = 0x10000,
	IBV_QP_MAX_DEST_RD_ATOMIC = 0x20000,
	IBV_QP_DEST_QPN = 0x100000,
};

struct ibv_qp_init_attr {
	void *unused1;
	struct ibv_cq *send_cq, *recv_cq;
	void *unused2;
	struct {
		uint32_t max_send_wr, max_recv_wr, max_send_sge, max_recv_sge, max_inline_data;
	} cap;
	uint32_t qp_type;
	uint32_t unused3;
};

struct ibv_ah_attr {
	struct {
		union ibv_gid dgid;
		uint32_t unused1;
		uint8_t sgid_index, hop_limit, traffic_class;
	} grh;
	uint16_t dlid;
	uint8_t sl;
	uint8_t unused1[2];
	uint8_t is_global, port_num;
};

struct ibv_qp_attr {
	uint32_t qp_state;
	uint32_t unused1;
	uint32_t path_mtu;
	uint32_t unused2[2];
	uint32_t rq_psn, sq_psn, dest_qp_num, qp_access_flags;
	uint32_t unused3[5];
	struct ibv_ah_attr ah_attr;
	struct ibv_ah_attr unused4;
	uint16_t pkey_index;
	uint8_t unused5[4];
	uint8_t max_rd_atomic, max_dest_rd_atomic, min_rnr_timer, port_num, timeout, retry_cnt, rnr_retry;
	uint8_t unused6[7];
};

// The connection manager. librdmacm allocates all of these but rdma_conn_param.

enum { RDMA_PS_TCP = 0x106 };

struct rdma_conn_param {
	const void *private_data;
	uint8_t private_data_len, responder_resources, initiator_depth;
	uint8_t unused1;
	uint8_t retry_count, rnr_retry_count;
	uint8_t unused2;
	uint32_t qp_num;
};

struct rdma_event_channel {
	int32_t fd;
};

struct rdma_cm_id {
	struct ibv_context *verbs;
	void *unused1[3];
	struct {
		struct {
			struct sockaddr_storage src_storage, dst_storage;
		} addr;
	} route;
};

struct rdma_cm_event {
	struct rdma_cm_id *id, *listen_id;
	uint32_t event;
	int32_t status;
	union {
		struct rdma_conn_param conn;
	} param;
};

// The name, symbol version, result and parameters of each function. The version matters because
// libibverbs also exports older ones, which have other structs.

#define KVD_VERBS_FUNCS(X) \
	X(ibv_get_device_list, "IBVERBS_1.1", struct ibv_device **, (int *)) \
	X(ibv_free_device_list, "IBVERBS_1.1", void, (struct ibv_device **)) \
	X(ibv_get_device_name, "IBVERBS_1.1", const char *, (struct ibv_device *)) \
	X(ibv_get_device_guid, "IBVERBS_1.1", kvd_be64, (struct ibv_device *)) \
	X(ibv_open_device, "IBVERBS_1.1", struct ibv_context *, (struct ibv_device *)) \
	X(ibv_close_device, "IBVERBS_1.1", int, (struct ibv_context *)) \
	X(ibv_get_async_event, "IBVERBS_1.1", int, (struct ibv_context *, struct ibv_async_event *)) \
	X(ibv_ack_async_event, "IBVERBS_1.1", void, (struct ibv_async_event *)) \
	X(ibv_query_device, "IBVERBS_1.1", int, (struct ibv_context *, struct ibv_device_attr *)) \
	X(ibv_query_port, "IBVERBS_1.1", int, (struct ibv_context *, uint8_t, struct _compat_ibv_port_attr *)) \
	X(ibv_query_gid, "IBVERBS_1.1", int, (struct ibv_context *, uint8_t, int, union ibv_gid *)) \
	X(ibv_query_pkey, "IBVERBS_1.1", int, (struct ibv_context *, uint8_t, int, kvd_be16 *)) \
	X(ibv_alloc_pd, "IBVERBS_1.1", struct ibv_pd *, (struct ibv_context *)) \
	X(ibv_dealloc_pd, "IBVERBS_1.1", int, (struct ibv_pd *)) \
	X(ibv_reg_mr, "IBVERBS_1.1", struct ibv_mr *, (struct ibv_pd *, void *, size_t, int)) \
	X(ibv_dereg_mr, "IBVERBS_1.1", int, (struct ibv_mr *)) \
	X(ibv_create_comp_channel, "IBVERBS_1.0", struct ibv_comp_channel *, (struct ibv_context *)) \
	X(ibv_destroy_comp_channel, "IBVERBS_1.0", int, (struct ibv_comp_channel *)) \
	X(ibv_create_cq, "IBVERBS_1.1", struct ibv_cq *, \
	  (struct ibv_context *, int, void *, struct ibv_comp_channel *, int)) \
	X(ibv_destroy_cq, "IBVERBS_1.1", int, (struct ibv_cq *)) \
	X(ibv_get_cq_event, "IBVERBS_1.1", int, (struct ibv_comp_channel *, struct ibv_cq **, void **)) \
	X(ibv_ack_cq_events, "IBVERBS_1.1", void, (struct ibv_cq *, unsigned int)) \
	X(ibv_create_qp, "IBVERBS_1.1", struct ibv_qp *, (struct ibv_pd *, struct ibv_qp_init_attr *)) \
	X(ibv_modify_qp, "IBVERBS_1.1", int, (struct ibv_qp *, struct ibv_qp_attr *, int)) \
	X(ibv_destroy_qp, "IBVERBS_1.1", int, (struct ibv_qp *))

#define KVD_RDMACM_FUNCS(X) \
	X(rdma_create_event_channel, "RDMACM_1.0", struct rdma_event_channel *, (void)) \
	X(rdma_destroy_event_channel, "RDMACM_1.0", void, (struct rdma_event_channel *)) \
	X(rdma_create_id, "RDMACM_1.0", int, (struct rdma_event_channel *, struct rdma_cm_id **, void *, uint32_t)) \
	X(rdma_destroy_id, "RDMACM_1.0", int, (struct rdma_cm_id *)) \
	X(rdma_bind_addr, "RDMACM_1.0", int, (struct rdma_cm_id *, struct sockaddr *)) \
	X(rdma_listen, "RDMACM_1.0", int, (struct rdma_cm_id *, int)) \
	X(rdma_resolve_addr, "RDMACM_1.0", int, (struct rdma_cm_id *, struct sockaddr *, struct sockaddr *, int)) \
	X(rdma_resolve_route, "RDMACM_1.0", int, (struct rdma_cm_id *, int)) \
	X(rdma_connect, "RDMACM_1.0", int, (struct rdma_cm_id *, struct rdma_conn_param *)) \
	X(rdma_accept, "RDMACM_1.0", int, (struct rdma_cm_id *, struct rdma_conn_param *)) \
	X(rdma_reject, "RDMACM_1.0", int, (struct rdma_cm_id *, const void *, uint8_t)) \
	X(rdma_get_cm_event, "RDMACM_1.0", int, (struct rdma_event_channel *, struct rdma_cm_event **)) \
	X(rdma_ack_cm_event, "RDMACM_1.0", int, (struct rdma_cm_event *))

// These are NULL before rdma-core 32.
#define KVD_OPTIONAL_VERBS_FUNCS(X) \
	X(_ibv_query_gid_ex, "IBVERBS_1.11", int, \
	  (struct ibv_context *, uint32_t, uint32_t, struct ibv_gid_entry *, uint32_t, size_t))

#define KVD_FIELD(name, version, result, params) result (*name) params;
struct kvd_funcs {
	KVD_VERBS_FUNCS(KVD_FIELD)
	KVD_RDMACM_FUNCS(KVD_FIELD)
	KVD_OPTIONAL_VERBS_FUNCS(KVD_FIELD)
};

#endif
