// A stand-in for libibverbs.so.1 with eight 400 Gb/s InfiniBand devices, for tests that need more
// devices or queue pairs than a software device can provide. Each device is an isolated rail: its
// queue pairs reach only those of the same device and partition, in the same process. Requests
// execute when they are posted.
//
// Tests inject faults and read counters through the file named by KVD_FAKE_VERBS.
#define _GNU_SOURCE
#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <infiniband/verbs.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <unistd.h>

#undef ibv_get_device_list
#undef ibv_query_port
#undef ibv_reg_mr

#define DEVICES 8
#define MAX_OBJECTS (1 << 20)

// Mirrors fakeState in fake_test.go.
static struct {
	struct {
		_Atomic int64_t silent;     // drop all packets
		_Atomic int64_t unresolved; // block transitions to RTR, like a missing ARP reply
		_Atomic int64_t resolving;  // transitions that are blocked
		_Atomic int64_t in_flight;  // bytes of READs whose completion has not been polled
		_Atomic int64_t peak_in_flight;
	} device[DEVICES];
	_Atomic int64_t retry_ms; // how long an unanswered request takes to fail
	_Atomic int64_t reject_relaxed;
	_Atomic int64_t relaxed_bytes, strict_bytes;       // registered
	_Atomic int64_t pkey, traffic_class, service_level; // of the latest READ
} *state;

struct cq {
	struct ibv_cq cq;
	struct ibv_wc *entries; // byte_len covers all READs since the previous completion
	uint64_t head, tail;
	enum { DISARMED, SOLICITED, ANY } armed;
};

struct channel {
	struct ibv_comp_channel channel;
	struct ibv_cq *cq;
};

struct mr {
	struct ibv_mr mr;
	int access;
};

struct qp {
	struct ibv_qp qp;
	struct ibv_qp_attr attr;
	uint32_t unsignaled_bytes;
	uint64_t recvs[16], recv_head, recv_tail;
	uint64_t *unanswered;
	uint32_t unanswered_count, max_send;
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct ibv_device devices[DEVICES];
static struct qp *qps[MAX_OBJECTS]; // by number
static struct mr *mrs[MAX_OBJECTS]; // by key
static uint32_t last_qp, last_mr;
static const uint16_t pkeys[] = { 0xffff, 0x8001 };

__attribute__((constructor)) static void init(void)
{
	state = mmap(NULL, sizeof *state, PROT_READ | PROT_WRITE, MAP_SHARED, open(getenv("KVD_FAKE_VERBS"), O_RDWR), 0);
	for (int i = 0; i < DEVICES; i++) {
		snprintf(devices[i].name, sizeof devices[i].name, "fake%d", i);
		devices[i].node_type = IBV_NODE_CA;
		devices[i].transport_type = IBV_TRANSPORT_IB;
	}
}

static int index_of(struct ibv_context *c) { return c->device - devices; }

static void push(struct ibv_cq *queue, struct ibv_wc wc)
{
	struct cq *cq = (struct cq *)queue;
	if (cq->tail - cq->head == (uint64_t)queue->cqe)
		abort(); // overrun
	cq->entries[cq->tail++ % queue->cqe] = wc;
	int solicited = wc.status != IBV_WC_SUCCESS || wc.opcode == IBV_WC_RECV;
	if (cq->armed == ANY || (cq->armed == SOLICITED && solicited)) {
		cq->armed = DISARMED;
		eventfd_write(queue->channel->fd, 1);
	}
}

static void complete(struct qp *q, uint64_t id, enum ibv_wc_status status)
{
	push(q->qp.send_cq, (struct ibv_wc){ .wr_id = id, .status = status, .byte_len = q->unsignaled_bytes });
	q->unsignaled_bytes = 0;
}

// fail moves a queue pair to the error state. Its oldest unanswered request gets the given status.
static void fail(struct qp *q, enum ibv_wc_status status)
{
	q->qp.state = IBV_QPS_ERR;
	for (uint32_t i = 0; i < q->unanswered_count; i++)
		complete(q, q->unanswered[i], i == 0 ? status : IBV_WC_WR_FLUSH_ERR);
	q->unanswered_count = 0;
}

static void *exhaust_retries(void *number)
{
	usleep(state->retry_ms * 1000);
	pthread_mutex_lock(&lock);
	if (qps[(uintptr_t)number])
		fail(qps[(uintptr_t)number], IBV_WC_RETRY_EXC_ERR);
	pthread_mutex_unlock(&lock);
	return NULL;
}

static struct qp *peer_of(struct qp *q)
{
	int device = index_of(q->qp.context);
	struct qp *peer = qps[q->attr.dest_qp_num % MAX_OBJECTS];
	if (!peer || state->device[device].silent || index_of(peer->qp.context) != device)
		return NULL;
	int ready = peer->qp.state == IBV_QPS_RTR || peer->qp.state == IBV_QPS_RTS;
	return ready && peer->attr.dest_qp_num == q->qp.qp_num && peer->attr.pkey_index == q->attr.pkey_index ? peer : NULL;
}

static int allowed(struct qp *q, uint32_t key, uint64_t addr, uint32_t length, int access)
{
	struct mr *m = key < MAX_OBJECTS ? mrs[key] : NULL;
	return m && m->mr.pd == q->qp.pd && (m->access & access) && addr >= (uintptr_t)m->mr.addr &&
		addr + length <= (uintptr_t)m->mr.addr + m->mr.length;
}

static enum ibv_wc_status execute(struct qp *q, struct qp *peer, struct ibv_send_wr *wr)
{
	if (wr->opcode == IBV_WR_SEND_WITH_IMM) {
		if (peer->recv_head == peer->recv_tail)
			return IBV_WC_RNR_RETRY_EXC_ERR;
		push(peer->qp.recv_cq, (struct ibv_wc){ .wr_id = peer->recvs[peer->recv_head++ % 16],
			.opcode = IBV_WC_RECV, .wc_flags = IBV_WC_WITH_IMM, .imm_data = wr->imm_data });
		return IBV_WC_SUCCESS;
	}
	struct ibv_sge *to = wr->sg_list;
	if (!allowed(q, to->lkey, to->addr, to->length, IBV_ACCESS_LOCAL_WRITE))
		return IBV_WC_LOC_PROT_ERR;
	if (!allowed(peer, wr->wr.rdma.rkey, wr->wr.rdma.remote_addr, to->length, IBV_ACCESS_REMOTE_READ))
		return IBV_WC_REM_ACCESS_ERR;
	memcpy((void *)to->addr, (void *)wr->wr.rdma.remote_addr, to->length);
	state->pkey = pkeys[q->attr.pkey_index];
	state->traffic_class = q->attr.ah_attr.grh.traffic_class;
	state->service_level = q->attr.ah_attr.sl;
	return IBV_WC_SUCCESS;
}

static void post(struct qp *q, struct ibv_send_wr *wr)
{
	if (q->qp.state == IBV_QPS_ERR) {
		complete(q, wr->wr_id, IBV_WC_WR_FLUSH_ERR);
		return;
	}
	if (wr->opcode == IBV_WR_RDMA_READ) {
		__auto_type device = &state->device[index_of(q->qp.context)];
		q->unsignaled_bytes += wr->sg_list->length;
		device->in_flight += wr->sg_list->length;
		if (device->in_flight > device->peak_in_flight)
			device->peak_in_flight = device->in_flight;
	}
	struct qp *peer = peer_of(q);
	if (!peer || q->unanswered_count > 0) {
		if (q->unanswered_count == q->max_send)
			abort(); // overrun
		pthread_t timer;
		if (q->unanswered_count == 0 && !pthread_create(&timer, NULL, exhaust_retries, (void *)(uintptr_t)q->qp.qp_num))
			pthread_detach(timer);
		q->unanswered[q->unanswered_count++] = wr->wr_id;
		return;
	}
	enum ibv_wc_status status = execute(q, peer, wr);
	if (status != IBV_WC_SUCCESS)
		q->qp.state = IBV_QPS_ERR;
	if (status != IBV_WC_SUCCESS || (wr->send_flags & IBV_SEND_SIGNALED))
		complete(q, wr->wr_id, status);
}

static int post_send(struct ibv_qp *qp, struct ibv_send_wr *wr, struct ibv_send_wr **bad)
{
	pthread_mutex_lock(&lock);
	for (; wr; wr = wr->next)
		post((struct qp *)qp, wr);
	pthread_mutex_unlock(&lock);
	return 0;
}

static int post_recv(struct ibv_qp *qp, struct ibv_recv_wr *wr, struct ibv_recv_wr **bad)
{
	struct qp *q = (struct qp *)qp;
	pthread_mutex_lock(&lock);
	q->recvs[q->recv_tail++ % 16] = wr->wr_id;
	pthread_mutex_unlock(&lock);
	return 0;
}

static int poll_cq(struct ibv_cq *queue, int max, struct ibv_wc *out)
{
	struct cq *cq = (struct cq *)queue;
	int n = 0;
	pthread_mutex_lock(&lock);
	for (; n < max && cq->head < cq->tail; n++) {
		out[n] = cq->entries[cq->head++ % queue->cqe];
		state->device[index_of(queue->context)].in_flight -= out[n].byte_len;
	}
	pthread_mutex_unlock(&lock);
	return n;
}

static int req_notify_cq(struct ibv_cq *queue, int solicited_only)
{
	struct cq *cq = (struct cq *)queue;
	pthread_mutex_lock(&lock);
	if (cq->armed != ANY)
		cq->armed = solicited_only ? SOLICITED : ANY;
	pthread_mutex_unlock(&lock);
	return 0;
}

struct ibv_device **ibv_get_device_list(int *n)
{
	struct ibv_device **list = calloc(DEVICES + 1, sizeof *list);
	for (int i = 0; i < DEVICES; i++)
		list[i] = &devices[i];
	*n = DEVICES;
	return list;
}

void ibv_free_device_list(struct ibv_device **list) { free(list); }
const char *ibv_get_device_name(struct ibv_device *d) { return d->name; }
__be64 ibv_get_device_guid(struct ibv_device *d) { return htobe64(d - devices + 1); }

struct ibv_context *ibv_open_device(struct ibv_device *d)
{
	struct ibv_context *c = calloc(1, sizeof *c);
	c->device = d;
	c->async_fd = eventfd(0, EFD_CLOEXEC);
	c->ops.post_send = post_send;
	c->ops.post_recv = post_recv;
	c->ops.poll_cq = poll_cq;
	c->ops.req_notify_cq = req_notify_cq;
	return c;
}

int ibv_close_device(struct ibv_context *c)
{
	close(c->async_fd);
	free(c);
	return 0;
}

int ibv_get_async_event(struct ibv_context *c, struct ibv_async_event *e)
{
	errno = EAGAIN;
	return -1;
}

void ibv_ack_async_event(struct ibv_async_event *e) {}

int ibv_query_device(struct ibv_context *c, struct ibv_device_attr *a)
{
	*a = (struct ibv_device_attr){ .phys_port_cnt = 1, .max_qp_rd_atom = 16, .max_qp_init_rd_atom = 16 };
	return 0;
}

int ibv_query_port(struct ibv_context *c, uint8_t port, struct _compat_ibv_port_attr *a)
{
	*(struct ibv_port_attr *)a = (struct ibv_port_attr){
		.state = IBV_PORT_ACTIVE, .active_mtu = IBV_MTU_4096, .gid_tbl_len = 1, .pkey_tbl_len = 2,
		.max_msg_sz = 1 << 30, .lid = index_of(c) + 1, .active_width = 2, .active_speed = 128,
		.link_layer = IBV_LINK_LAYER_INFINIBAND, .flags = IBV_QPF_GRH_REQUIRED,
	};
	return 0;
}

int ibv_query_gid(struct ibv_context *c, uint8_t port, int index, union ibv_gid *gid)
{
	*gid = (union ibv_gid){ .raw = { 0xfe, 0x80, [15] = index_of(c) + 1 } };
	return 0;
}

int ibv_query_pkey(struct ibv_context *c, uint8_t port, int index, __be16 *pkey)
{
	*pkey = htobe16(pkeys[index]);
	return 0;
}

struct ibv_pd *ibv_alloc_pd(struct ibv_context *c)
{
	struct ibv_pd *pd = calloc(1, sizeof *pd);
	pd->context = c;
	return pd;
}

int ibv_dealloc_pd(struct ibv_pd *pd)
{
	free(pd);
	return 0;
}

static _Atomic int64_t *registered(int access)
{
	return access & IBV_ACCESS_RELAXED_ORDERING ? &state->relaxed_bytes : &state->strict_bytes;
}

struct ibv_mr *ibv_reg_mr(struct ibv_pd *pd, void *addr, size_t length, int access)
{
	if ((access & IBV_ACCESS_RELAXED_ORDERING) && state->reject_relaxed) {
		errno = EINVAL;
		return NULL;
	}
	struct mr *m = malloc(sizeof *m);
	pthread_mutex_lock(&lock);
	uint32_t key = ++last_mr;
	*m = (struct mr){ { .pd = pd, .addr = addr, .length = length, .lkey = key, .rkey = key }, access };
	mrs[key] = m;
	*registered(access) += length;
	pthread_mutex_unlock(&lock);
	return &m->mr;
}

int ibv_dereg_mr(struct ibv_mr *mr)
{
	pthread_mutex_lock(&lock);
	mrs[mr->lkey] = NULL;
	*registered(((struct mr *)mr)->access) -= mr->length;
	pthread_mutex_unlock(&lock);
	free(mr);
	return 0;
}

struct ibv_comp_channel *ibv_create_comp_channel(struct ibv_context *c)
{
	struct channel *ch = calloc(1, sizeof *ch);
	ch->channel.fd = eventfd(0, EFD_CLOEXEC | EFD_SEMAPHORE);
	return &ch->channel;
}

int ibv_destroy_comp_channel(struct ibv_comp_channel *ch)
{
	close(ch->fd);
	free(ch);
	return 0;
}

struct ibv_cq *ibv_create_cq(struct ibv_context *c, int depth, void *context, struct ibv_comp_channel *ch, int vector)
{
	struct cq *cq = calloc(1, sizeof *cq);
	cq->cq = (struct ibv_cq){ .context = c, .channel = ch, .cqe = depth };
	cq->entries = malloc(depth * sizeof *cq->entries);
	((struct channel *)ch)->cq = &cq->cq;
	return &cq->cq;
}

int ibv_destroy_cq(struct ibv_cq *cq)
{
	struct ibv_wc wc;
	while (poll_cq(cq, 1, &wc))
		;
	free(((struct cq *)cq)->entries);
	free(cq);
	return 0;
}

int ibv_get_cq_event(struct ibv_comp_channel *ch, struct ibv_cq **cq, void **context)
{
	eventfd_t one;
	*cq = ((struct channel *)ch)->cq;
	return eventfd_read(ch->fd, &one);
}

void ibv_ack_cq_events(struct ibv_cq *cq, unsigned int n) {}

struct ibv_qp *ibv_create_qp(struct ibv_pd *pd, struct ibv_qp_init_attr *a)
{
	struct qp *q = calloc(1, sizeof *q);
	q->qp = (struct ibv_qp){ .context = pd->context, .pd = pd, .send_cq = a->send_cq, .recv_cq = a->recv_cq };
	q->max_send = a->cap.max_send_wr;
	q->unanswered = calloc(q->max_send, sizeof *q->unanswered);
	pthread_mutex_lock(&lock);
	q->qp.qp_num = ++last_qp;
	qps[last_qp] = q;
	pthread_mutex_unlock(&lock);
	return &q->qp;
}

int ibv_modify_qp(struct ibv_qp *qp, struct ibv_qp_attr *a, int mask)
{
	struct qp *q = (struct qp *)qp;
	__auto_type device = &state->device[index_of(qp->context)];
	if (a->qp_state == IBV_QPS_RTR && device->unresolved) {
		device->resolving++;
		while (device->unresolved)
			usleep(1000);
		device->resolving--;
		return ETIMEDOUT;
	}
	pthread_mutex_lock(&lock);
	qp->state = a->qp_state;
	if (a->qp_state == IBV_QPS_INIT)
		q->attr.pkey_index = a->pkey_index;
	if (a->qp_state == IBV_QPS_RTR) {
		q->attr.dest_qp_num = a->dest_qp_num;
		q->attr.ah_attr = a->ah_attr;
	}
	if (a->qp_state == IBV_QPS_ERR)
		fail(q, IBV_WC_WR_FLUSH_ERR);
	pthread_mutex_unlock(&lock);
	return 0;
}

int ibv_query_qp(struct ibv_qp *qp, struct ibv_qp_attr *a, int mask, struct ibv_qp_init_attr *init) { return ENOSYS; }

int ibv_destroy_qp(struct ibv_qp *qp)
{
	struct qp *q = (struct qp *)qp;
	pthread_mutex_lock(&lock);
	qps[qp->qp_num] = NULL;
	state->device[index_of(qp->context)].in_flight -= q->unsignaled_bytes;
	pthread_mutex_unlock(&lock);
	free(q->unanswered);
	free(q);
	return 0;
}
