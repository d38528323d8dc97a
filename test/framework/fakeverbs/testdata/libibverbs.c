// A stand-in for libibverbs.so.1 whose queue pairs reach other processes. The comment of package
// fakeverbs says what it imitates, and defines fabric, host and network.
//
// The processes of a fabric share one directory:
//
//   hosts        the devices and ports of every host, with their faults and counters
//   objects      the queue pairs, completion queues and memory regions of every process
//   channel.N    a FIFO that wakes the owner of completion queue N
//   events.H.D.* a FIFO for each open context of device D of host H, to which tests write events
//   region.N     what READs have seen of memory region N, if its device serves dead processes
//
// There is no thread that plays the device. The process that posts a request executes it at once,
// and copies the data of a READ out of its peer with process_vm_readv. As with a real device, the
// peer runs no code for it.
//
// One lock guards all objects of the fabric, and is held while a request executes. So once
// ibv_dereg_mr or ibv_destroy_qp has returned, no READ still uses the region or the queue pair.
#define _GNU_SOURCE
#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <infiniband/verbs.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// The header defines these as macros.
#undef ibv_get_device_list
#undef ibv_query_port
#undef ibv_reg_mr

// The Go package defines the MAX_ constants of this section, HOST_BYTES, PAGE_BYTES, VENDOR_ERROR and
// BOUNCE_REGION_BYTES on the compiler's command line.

// ---- The file "hosts". Each struct mirrors one in host.go, which describes the fields.

typedef _Atomic int64_t shared_int;

struct gid {
	union ibv_gid address;
	int64_t type, ifindex;
};

struct port {
	shared_int silent;
	shared_int reads, read_bytes, bounced_bytes, served_bytes;
	struct {
		shared_int pkey, gid_index, traffic_class, service_level, timeout;
	} latest;
	shared_int active;
	int64_t link_layer, network, lid, speed, grh_required;
	int64_t pkeys[MAX_PKEYS];
	struct gid gids[MAX_GIDS];
};

struct device {
	shared_int max_pages, reject_relaxed, unresolved, command_ns, register_ns_per_mib;
	shared_int reorders, ignores_fences, tears_words, serves_dead;
	shared_int pages, relaxed_bytes, strict_bytes, registrations, refusals, delayed;
	shared_int in_flight, peak_in_flight, cpu_ns;
	shared_int reject_strict;
	shared_int removed, generation;
	int64_t port_count;
	struct port ports[MAX_PORTS];
};

struct host {
	shared_int retry_ns, max_pages;
	int64_t device_count;
	struct device devices[MAX_DEVICES];
};

_Static_assert(sizeof(struct host) == HOST_BYTES, "struct host differs from hostState in host.go");

// ---- The file "objects". Processes map it at different addresses, so it has no pointers.

enum { MAX_OBJECTS = 1 << 14, MAX_COMPLETIONS = 1 << 18, MAX_RECEIVES = 16 };

// An owner is the process and the device to which an object belongs. An object's number is never
// reused, so that a stale key or queue pair number matches nothing. Its slot in a table is the
// number modulo MAX_OBJECTS.
struct owner {
	uint32_t number; // zero in a free slot
	pid_t pid;
	int host, device;
	int64_t generation; // of the device, when the process opened it
};

struct shared_mr {
	struct owner owner;
	uint32_t pd;
	int access;
	uint64_t addr, length;
};

struct shared_qp {
	struct owner owner;
	uint32_t pd, recv_cq;
	enum ibv_qp_state state;
	int port, pkey_index, timeout;
	uint32_t peer;           // queue pair number
	struct ibv_ah_attr path; // to the peer
	uint64_t receives[MAX_RECEIVES], receives_posted, receives_used;
};

// A completion queue is a linked list of completions, whose index 0 stands for none.
struct shared_cq {
	struct owner owner;
	_Atomic uint32_t head;
	uint32_t tail;
	int length, depth;
	enum { DISARMED, SOLICITED, ANY } armed;
};

struct completion {
	struct ibv_wc wc; // byte_len covers all READs since the previous completion
	uint32_t next;
};

struct objects {
	bool initialized;
	pthread_mutex_t lock;
	_Atomic uint32_t last_number;
	uint32_t last_completion, free_completions;
	struct shared_mr mrs[MAX_OBJECTS];
	struct shared_qp qps[MAX_OBJECTS];
	struct shared_cq cqs[MAX_OBJECTS];
	struct completion completions[MAX_COMPLETIONS];
};

// ---- The state of this process. Each struct starts with the one that callers see.

struct context {
	struct ibv_context context;
	struct owner owner; // without a number
	char fifo[PATH_MAX];
};

struct channel {
	struct ibv_comp_channel channel;
	struct ibv_cq *cq;
	struct shared_cq *shared;
};

struct qp {
	struct ibv_qp qp;
	struct shared_qp *shared;
	uint32_t unsignaled_bytes;
	uint64_t *unanswered; // IDs of the requests that wait for the retries to run out
	uint32_t unanswered_count, max_send;
};

static const char *directory;
static struct host *hosts;
static struct objects *objects;
static int this_host;
static struct ibv_device devices[MAX_DEVICES];
static pthread_mutex_t commands[MAX_DEVICES];
static struct qp *local_qps[MAX_OBJECTS];

// require ends the process if the fabric is misused or exhausted, which no test should survive.
static void require(bool ok, const char *what)
{
	if (ok)
		return;
	fprintf(stderr, "fatal error: fakeverbs: %s (errno: %m)\n", what);
	abort();
}

static int open_file(const char *name)
{
	char path[PATH_MAX];
	snprintf(path, sizeof path, "%s/%s", directory, name);
	int fd = open(path, O_RDWR | O_CLOEXEC);
	require(fd >= 0, "cannot open a file of the fabric");
	return fd;
}

static void *map_file(int fd, size_t size)
{
	void *p = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
	require(p != MAP_FAILED, "cannot map a file of the fabric");
	return p;
}

// map_objects maps the objects, and initializes them in the first process of the fabric.
static void map_objects(void)
{
	int fd = open_file("objects");
	require(flock(fd, LOCK_EX) == 0 && ftruncate(fd, sizeof *objects) == 0, "cannot prepare the objects");
	objects = map_file(fd, sizeof *objects);
	if (!objects->initialized) {
		pthread_mutexattr_t attr;
		pthread_mutexattr_init(&attr);
		pthread_mutexattr_setpshared(&attr, PTHREAD_PROCESS_SHARED);
		pthread_mutexattr_setrobust(&attr, PTHREAD_MUTEX_ROBUST);
		pthread_mutex_init(&objects->lock, &attr);
		objects->initialized = true;
	}
	flock(fd, LOCK_UN); // closing is not enough, because the mapping keeps the file open
	close(fd);
}

__attribute__((constructor)) static void join_fabric(void)
{
	const char *fabric = getenv("FAKEVERBS_FABRIC"), *host = getenv("FAKEVERBS_HOST");
	require(fabric && host, "the environment names no fabric and host");
	directory = strdup(fabric);
	this_host = atoi(host);
	int fd = open_file("hosts");
	hosts = map_file(fd, MAX_HOSTS * sizeof *hosts);
	close(fd);
	map_objects();
	for (int i = 0; i < MAX_DEVICES; i++) {
		snprintf(devices[i].name, sizeof devices[i].name, "fake%d", i);
		devices[i].node_type = IBV_NODE_CA;
		devices[i].transport_type = IBV_TRANSPORT_IB;
		pthread_mutex_init(&commands[i], NULL);
	}
	// With Yama, only ancestors could read an unprivileged process otherwise. Without it, this fails.
	prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY, 0, 0, 0);
}

// lock takes the fabric's lock, also if a test has killed the process that held it.
static void lock(void)
{
	if (pthread_mutex_lock(&objects->lock) == EOWNERDEAD)
		pthread_mutex_consistent(&objects->lock);
}

static void unlock(void) { pthread_mutex_unlock(&objects->lock); }

static int64_t clock_ns(clockid_t clock)
{
	struct timespec t;
	clock_gettime(clock, &t);
	return t.tv_sec * 1000000000LL + t.tv_nsec;
}

// ---- Owners

static struct owner *owner_of(struct ibv_context *c) { return &((struct context *)c)->owner; }
static struct device *device_of(const struct owner *o) { return &hosts[o->host].devices[o->device]; }
static bool process_exists(const struct owner *o) { return kill(o->pid, 0) == 0 || errno != ESRCH; }
static bool device_exists(const struct owner *o) { return o->generation == device_of(o)->generation; }

// claim_slot gives context c a free slot of a table, whose entries start with their owner. The
// caller holds the lock.
static void *claim_slot(void *table, size_t entry_size, struct ibv_context *c)
{
	for (int i = 0; i < MAX_OBJECTS; i++) {
		uint32_t number = ++objects->last_number;
		struct owner *slot = (struct owner *)((char *)table + number % MAX_OBJECTS * entry_size);
		if (slot->number != 0)
			continue;
		memset(slot, 0, entry_size);
		*slot = *owner_of(c);
		slot->number = number;
		return slot;
	}
	require(false, "too many objects");
	return NULL;
}

// FIND returns the entry of a table that has the given number, or NULL.
#define FIND(table, n) ((n) != 0 && (table)[(n) % MAX_OBJECTS].owner.number == (n) ? &(table)[(n) % MAX_OBJECTS] : NULL)

// ---- Slow commands

// delay sleeps for the given number of units. It keeps reading the time per unit, so that a test
// can block a call with a long time and release it with zero.
static void delay(struct device *d, shared_int *ns_per_unit, double units)
{
	if (*ns_per_unit == 0)
		return;
	d->delayed++;
	int64_t start = clock_ns(CLOCK_MONOTONIC);
	while (clock_ns(CLOCK_MONOTONIC) - start < *ns_per_unit * units)
		usleep(1000);
	d->delayed--;
}

// command waits while the device executes a command, which it does for one thread of a process at
// a time. It returns false, and sets errno, if the device has been removed.
static bool command(struct ibv_context *c)
{
	struct owner *o = owner_of(c);
	pthread_mutex_lock(&commands[o->device]);
	delay(device_of(o), &device_of(o)->command_ns, 1);
	pthread_mutex_unlock(&commands[o->device]);
	errno = EIO;
	return device_exists(o);
}

// ---- Completions. The caller holds the lock, except in the functions that callers of the library see.

static void channel_path(char path[PATH_MAX], struct shared_cq *cq)
{
	snprintf(path, PATH_MAX, "%s/channel.%u", directory, cq->owner.number);
}

// open_fifo opens both ends, so that it never blocks, reads see no end of file and writes raise no SIGPIPE.
static int open_fifo(const char *path) { return open(path, O_RDWR | O_NONBLOCK | O_CLOEXEC); }

static void wake(struct shared_cq *cq)
{
	char path[PATH_MAX];
	channel_path(path, cq);
	int fd = open_fifo(path);
	require(fd >= 0 && write(fd, "", 1) == 1, "cannot signal a completion channel");
	close(fd);
}

static void push_completion(struct shared_cq *cq, struct ibv_wc wc)
{
	require(cq->length++ < cq->depth, "completion queue overrun");
	uint32_t i = objects->free_completions;
	if (i != 0)
		objects->free_completions = objects->completions[i].next;
	else
		i = ++objects->last_completion;
	require(i < MAX_COMPLETIONS, "too many completions");
	objects->completions[i] = (struct completion){ .wc = wc };
	if (cq->head == 0)
		cq->head = i;
	else
		objects->completions[cq->tail].next = i;
	cq->tail = i;

	bool solicited = wc.status != IBV_WC_SUCCESS || wc.opcode == IBV_WC_RECV;
	if (cq->armed == ANY || (cq->armed == SOLICITED && solicited)) {
		cq->armed = DISARMED;
		wake(cq);
	}
}

static struct ibv_wc pop_completion(struct shared_cq *cq)
{
	uint32_t i = cq->head;
	struct completion *c = &objects->completions[i];
	cq->head = c->next;
	cq->length--;
	c->next = objects->free_completions;
	objects->free_completions = i;
	device_of(&cq->owner)->in_flight -= c->wc.byte_len;
	return c->wc;
}

static struct shared_cq *shared_cq_of(struct ibv_cq *cq) { return ((struct channel *)cq->channel)->shared; }

static int poll_cq(struct ibv_cq *queue, int max, struct ibv_wc *out)
{
	struct shared_cq *cq = shared_cq_of(queue);
	if (cq->head == 0) // a spinning caller must not keep the lock from others
		return 0;
	int n = 0;
	lock();
	while (n < max && cq->head != 0)
		out[n++] = pop_completion(cq);
	unlock();
	return n;
}

static int req_notify_cq(struct ibv_cq *queue, int solicited_only)
{
	struct shared_cq *cq = shared_cq_of(queue);
	lock();
	if (cq->armed != ANY)
		cq->armed = solicited_only ? SOLICITED : ANY;
	unlock();
	return 0;
}

// ---- The network. The caller holds the lock.

static struct port *port_of(struct shared_qp *q) { return &device_of(&q->owner)->ports[q->port - 1]; }
static struct gid *gid_of(struct shared_qp *q) { return &port_of(q)->gids[q->path.grh.sgid_index]; }
static uint16_t pkey_of(struct shared_qp *q) { return port_of(q)->pkeys[q->pkey_index]; }

// same_partition reports whether two keys name one partition, of which at least one is a full member.
static bool same_partition(uint16_t a, uint16_t b)
{
	const uint16_t full_member = 0x8000;
	return (a | full_member) == (b | full_member) && ((a | b) & full_member);
}

// delivers reports whether the packets of one queue pair arrive at another.
static bool delivers(struct shared_qp *from, struct shared_qp *to)
{
	if (to->state != IBV_QPS_RTR && to->state != IBV_QPS_RTS)
		return false;
	struct port *source = port_of(from), *destination = port_of(to);
	if (!device_exists(&from->owner) || !source->active || source->silent)
		return false;
	if (source->link_layer != destination->link_layer || source->network != destination->network)
		return false;
	if (from->peer != to->owner.number || !same_partition(pkey_of(from), pkey_of(to)))
		return false;
	if (source->link_layer == IBV_LINK_LAYER_INFINIBAND)
		return from->path.dlid == destination->lid;
	return gid_of(from)->type == gid_of(to)->type &&
		memcmp(&from->path.grh.dgid, &gid_of(to)->address, sizeof(union ibv_gid)) == 0;
}

// peer_of returns the queue pair that answers the requests of q, or NULL.
static struct shared_qp *peer_of(struct shared_qp *q)
{
	struct shared_qp *peer = FIND(objects->qps, q->peer);
	return peer && delivers(q, peer) && delivers(peer, q) ? peer : NULL;
}

// ---- Requests. The caller holds the lock, except in the functions that callers of the library see.

// NO_ANSWER is the status of a request that nothing has answered. It is reported only after the
// host's retry time.
#define NO_ANSWER IBV_WC_RETRY_EXC_ERR

static void complete(struct qp *q, uint64_t id, enum ibv_wc_status status)
{
	struct ibv_wc wc = { .wr_id = id, .status = status, .byte_len = q->unsignaled_bytes, .qp_num = q->qp.qp_num };
	if (status != IBV_WC_SUCCESS)
		wc.vendor_err = VENDOR_ERROR;
	push_completion(shared_cq_of(q->qp.send_cq), wc);
	q->unsignaled_bytes = 0;
}

// fail moves a queue pair to the error state. Its oldest unanswered request gets the given status.
static void fail(struct qp *q, enum ibv_wc_status status)
{
	q->shared->state = IBV_QPS_ERR;
	for (uint32_t i = 0; i < q->unanswered_count; i++)
		complete(q, q->unanswered[i], i == 0 ? status : IBV_WC_WR_FLUSH_ERR);
	q->unanswered_count = 0;
}

// exhaust_retries is a thread that fails a queue pair after the retry time, if it still exists.
static void *exhaust_retries(void *argument)
{
	uint32_t number = (uintptr_t)argument;
	int64_t ns = hosts[this_host].retry_ns;
	struct timespec left = { ns / 1000000000, ns % 1000000000 };
	while (nanosleep(&left, &left) != 0)
		;
	lock();
	if (FIND(objects->qps, number))
		fail(local_qps[number % MAX_OBJECTS], NO_ANSWER);
	unlock();
	return NULL;
}

static void leave_unanswered(struct qp *q, uint64_t id)
{
	require(q->unanswered_count < q->max_send, "send queue overrun");
	q->unanswered[q->unanswered_count++] = id;
	if (q->unanswered_count > 1)
		return;
	pthread_t timer;
	errno = pthread_create(&timer, NULL, exhaust_retries, (void *)(uintptr_t)q->qp.qp_num);
	require(errno == 0, "cannot start a thread");
	pthread_detach(timer);
}

// find_region returns the region with the given key if it gives q that access to the range, or NULL.
static struct shared_mr *find_region(struct shared_qp *q, uint32_t key, uint64_t addr, uint32_t length, int access)
{
	struct shared_mr *m = FIND(objects->mrs, key);
	if (!m || m->pd != q->pd || !(m->access & access))
		return NULL;
	return addr >= m->addr && addr + length <= m->addr + m->length ? m : NULL;
}

// copy_from copies memory of the peer's process. It returns false if that process has ended.
static bool copy_from(struct shared_qp *q, struct shared_qp *peer, void *to, void *from, size_t length)
{
	if (peer->owner.pid == q->owner.pid) {
		memcpy(to, from, length);
		return true;
	}
	struct iovec local = { to, length }, remote = { from, length };
	ssize_t n = process_vm_readv(peer->owner.pid, &local, 1, &remote, 1, 0);
	require(n >= 0 || errno != EPERM, "cannot read another process; run all of them as one user");
	return n == (ssize_t)length;
}

// copy_again repeats the start of a READ after a pause, in which the peer can change its memory.
static void copy_again(struct shared_qp *q, struct shared_qp *peer, struct ibv_send_wr *wr, size_t length)
{
	usleep(1);
	copy_from(q, peer, (void *)wr->sg_list->addr, (void *)wr->wr.rdma.remote_addr, length);
}

// outlive_process saves the data of a READ if it was copied from a live process. Otherwise it
// returns the data that was saved.
static void outlive_process(struct shared_mr *source, struct ibv_send_wr *wr, bool copied)
{
	char path[PATH_MAX];
	snprintf(path, sizeof path, "%s/region.%u", directory, source->owner.number);
	int fd = open(path, O_RDWR | O_CREAT | O_CLOEXEC, 0666);
	void *data = (void *)wr->sg_list->addr;
	size_t length = wr->sg_list->length;
	off_t offset = wr->wr.rdma.remote_addr - source->addr;
	ssize_t n = copied ? pwrite(fd, data, length, offset) : pread(fd, data, length, offset);
	require(n >= 0, "cannot access the saved contents of a region");
	close(fd);
}

static void count_read(struct shared_qp *q, struct shared_qp *peer, struct shared_mr *destination, uint32_t length)
{
	struct port *p = port_of(q);
	p->reads++;
	p->read_bytes += length;
	if (destination->length == BOUNCE_REGION_BYTES)
		p->bounced_bytes += length;
	port_of(peer)->served_bytes += length;
	p->latest.pkey = pkey_of(q);
	p->latest.gid_index = q->path.grh.sgid_index;
	p->latest.traffic_class = q->path.grh.traffic_class;
	p->latest.service_level = q->path.sl;
	p->latest.timeout = q->timeout;
}

static enum ibv_wc_status execute_read(struct shared_qp *q, struct shared_qp *peer, struct ibv_send_wr *wr)
{
	struct ibv_sge *to = wr->sg_list;
	uint64_t from = wr->wr.rdma.remote_addr;
	struct shared_mr *destination = find_region(q, to->lkey, to->addr, to->length, IBV_ACCESS_LOCAL_WRITE);
	if (!destination)
		return IBV_WC_LOC_PROT_ERR;
	struct shared_mr *source = find_region(peer, wr->wr.rdma.rkey, from, to->length, IBV_ACCESS_REMOTE_READ);
	if (!source)
		return process_exists(&peer->owner) ? IBV_WC_REM_ACCESS_ERR : NO_ANSWER;
	bool copied = copy_from(q, peer, (void *)to->addr, (void *)from, to->length);
	if (device_of(&peer->owner)->serves_dead)
		outlive_process(source, wr, copied);
	else if (!copied)
		return NO_ANSWER;
	if (device_of(&peer->owner)->tears_words && to->length >= sizeof(uint64_t))
		copy_again(q, peer, wr, sizeof(uint32_t));
	count_read(q, peer, destination, to->length);
	return IBV_WC_SUCCESS;
}

// execute_send delivers a message, which has immediate data and no payload.
static enum ibv_wc_status execute_send(struct shared_qp *peer, struct ibv_send_wr *wr)
{
	require(wr->opcode == IBV_WR_SEND_WITH_IMM && wr->num_sge == 0, "unsupported request");
	if (!process_exists(&peer->owner))
		return NO_ANSWER;
	if (peer->receives_used == peer->receives_posted)
		return IBV_WC_RNR_RETRY_EXC_ERR;
	struct ibv_wc wc = {
		.wr_id = peer->receives[peer->receives_used++ % MAX_RECEIVES],
		.opcode = IBV_WC_RECV,
		.qp_num = peer->owner.number,
		.wc_flags = IBV_WC_WITH_IMM,
		.imm_data = wr->imm_data,
	};
	push_completion(FIND(objects->cqs, peer->recv_cq), wc);
	return IBV_WC_SUCCESS;
}

static enum ibv_wc_status execute(struct qp *q, struct ibv_send_wr *wr)
{
	if (q->shared->state == IBV_QPS_ERR)
		return IBV_WC_WR_FLUSH_ERR;
	struct shared_qp *peer = peer_of(q->shared);
	if (!peer || q->unanswered_count > 0) // requests complete in order
		return NO_ANSWER;
	return wr->opcode == IBV_WR_RDMA_READ ? execute_read(q->shared, peer, wr) : execute_send(peer, wr);
}

static void post(struct qp *q, struct ibv_send_wr *wr)
{
	if (wr->opcode == IBV_WR_RDMA_READ && q->shared->state != IBV_QPS_ERR) {
		struct device *d = device_of(&q->shared->owner);
		q->unsignaled_bytes += wr->sg_list->length;
		d->in_flight += wr->sg_list->length;
		if (d->in_flight > d->peak_in_flight)
			d->peak_in_flight = d->in_flight;
	}
	enum ibv_wc_status status = execute(q, wr);
	if (status == NO_ANSWER) {
		leave_unanswered(q, wr->wr_id);
		return;
	}
	if (status != IBV_WC_SUCCESS)
		q->shared->state = IBV_QPS_ERR;
	if (status != IBV_WC_SUCCESS || (wr->send_flags & IBV_SEND_SIGNALED))
		complete(q, wr->wr_id, status);
}

// overtake makes a READ that has just executed appear to precede an earlier one, if the device
// reorders them. It executes the earlier READ again, whose completion nobody can have polled yet.
static void overtake(struct qp *q, struct ibv_send_wr *earlier, struct ibv_send_wr *wr)
{
	struct device *d = device_of(&q->shared->owner);
	bool fenced = (wr->send_flags & IBV_SEND_FENCE) && !d->ignores_fences;
	if (!d->reorders || fenced || earlier->opcode != IBV_WR_RDMA_READ || wr->opcode != IBV_WR_RDMA_READ)
		return;
	struct shared_qp *peer = peer_of(q->shared);
	if (peer && q->shared->state != IBV_QPS_ERR && q->unanswered_count == 0)
		copy_again(q->shared, peer, earlier, earlier->sg_list->length);
}

static int post_send(struct ibv_qp *qp, struct ibv_send_wr *wr, struct ibv_send_wr **bad)
{
	int64_t start = clock_ns(CLOCK_THREAD_CPUTIME_ID);
	lock();
	for (struct ibv_send_wr *earlier = NULL; wr; earlier = wr, wr = wr->next) {
		post((struct qp *)qp, wr);
		if (earlier)
			overtake((struct qp *)qp, earlier, wr);
	}
	unlock();
	device_of(owner_of(qp->context))->cpu_ns += clock_ns(CLOCK_THREAD_CPUTIME_ID) - start;
	return 0;
}

static int post_recv(struct ibv_qp *qp, struct ibv_recv_wr *wr, struct ibv_recv_wr **bad)
{
	struct shared_qp *q = ((struct qp *)qp)->shared;
	lock();
	for (; wr; wr = wr->next) {
		require(q->receives_posted - q->receives_used < MAX_RECEIVES, "receive queue overrun");
		q->receives[q->receives_posted++ % MAX_RECEIVES] = wr->wr_id;
	}
	unlock();
	return 0;
}

// ---- Devices and ports

struct ibv_device **ibv_get_device_list(int *n)
{
	struct host *h = &hosts[this_host];
	struct ibv_device **list = calloc(MAX_DEVICES + 1, sizeof *list);
	*n = 0;
	for (int i = 0; i < h->device_count; i++) {
		if (!h->devices[i].removed)
			list[(*n)++] = &devices[i];
	}
	return list;
}

void ibv_free_device_list(struct ibv_device **list) { free(list); }
const char *ibv_get_device_name(struct ibv_device *d) { return d->name; }
__be64 ibv_get_device_guid(struct ibv_device *d) { return htobe64(this_host * MAX_DEVICES + (d - devices) + 1); }

struct ibv_context *ibv_open_device(struct ibv_device *d)
{
	struct context *c = calloc(1, sizeof *c);
	c->owner = (struct owner){ .pid = getpid(), .host = this_host, .device = d - devices };
	snprintf(c->fifo, sizeof c->fifo, "%s/events.%d.%d.%u", directory, this_host, c->owner.device, ++objects->last_number);
	require(mkfifo(c->fifo, 0666) == 0, "cannot create a FIFO");
	c->context = (struct ibv_context){
		.device = d,
		.async_fd = open_fifo(c->fifo),
		.ops = { .post_send = post_send, .post_recv = post_recv, .poll_cq = poll_cq, .req_notify_cq = req_notify_cq },
	};
	// The FIFO is open by now, so a removal is either seen here or announced by an event.
	c->owner.generation = device_of(&c->owner)->generation;
	if (device_of(&c->owner)->removed) {
		ibv_close_device(&c->context);
		errno = ENODEV;
		return NULL;
	}
	return &c->context;
}

int ibv_close_device(struct ibv_context *c)
{
	unlink(((struct context *)c)->fifo);
	close(c->async_fd);
	free(c);
	return 0;
}

int ibv_get_async_event(struct ibv_context *c, struct ibv_async_event *e)
{
	struct {
		uint8_t type, port;
	} event;
	if (read(c->async_fd, &event, sizeof event) != sizeof event)
		return -1;
	*e = (struct ibv_async_event){ .event_type = event.type, .element.port_num = event.port };
	return 0;
}

void ibv_ack_async_event(struct ibv_async_event *e) {}

int ibv_query_device(struct ibv_context *c, struct ibv_device_attr *a)
{
	if (!device_exists(owner_of(c)))
		return EIO;
	*a = (struct ibv_device_attr){
		.phys_port_cnt = device_of(owner_of(c))->port_count,
		.max_qp = MAX_OBJECTS,
		.max_qp_wr = 1 << 15,
		.max_qp_rd_atom = 16,
		.max_qp_init_rd_atom = 16,
		.max_cqe = 1 << 22,
		.max_mr = MAX_OBJECTS,
		.max_mr_size = 1ULL << 40,
		.max_pd = MAX_OBJECTS,
	};
	return 0;
}

static struct port *find_port(struct ibv_context *c, int number) { return &device_of(owner_of(c))->ports[number - 1]; }

// awaits_manager reports whether p is an InfiniBand port that no subnet manager has configured. Such
// a port has no LID, the lowest speed, and only the default partition.
static bool awaits_manager(struct port *p) { return p->link_layer == IBV_LINK_LAYER_INFINIBAND && !p->active; }

int ibv_query_port(struct ibv_context *c, uint8_t number, struct _compat_ibv_port_attr *a)
{
	enum { FOUR_LANES = 2, LOWEST_SPEED = 1, POLLING = 2, LINK_UP = 5 };
	if (!device_exists(owner_of(c)))
		return EIO;
	struct port *p = find_port(c, number);
	bool active = p->active;
	*(struct ibv_port_attr *)a = (struct ibv_port_attr){
		.state = active ? IBV_PORT_ACTIVE : IBV_PORT_DOWN,
		.phys_state = active ? LINK_UP : POLLING,
		.link_layer = p->link_layer,
		.flags = p->grh_required ? IBV_QPF_GRH_REQUIRED : 0,
		.lid = active ? p->lid : 0,
		.active_width = FOUR_LANES,
		.active_speed = active ? p->speed : LOWEST_SPEED,
		.max_mtu = IBV_MTU_4096,
		.active_mtu = IBV_MTU_4096,
		.max_msg_sz = 1 << 30,
		.gid_tbl_len = MAX_GIDS,
		.pkey_tbl_len = p->link_layer == IBV_LINK_LAYER_INFINIBAND ? MAX_PKEYS : 1,
	};
	return 0;
}

static bool is_empty(struct gid *g) { return !g->address.global.subnet_prefix && !g->address.global.interface_id; }

int ibv_query_gid(struct ibv_context *c, uint8_t port, int index, union ibv_gid *gid)
{
	*gid = find_port(c, port)->gids[index].address;
	return 0;
}

int _ibv_query_gid_ex(struct ibv_context *c, uint32_t port, uint32_t index, struct ibv_gid_entry *entry,
	uint32_t flags, size_t entry_size)
{
	struct gid *g = &find_port(c, port)->gids[index];
	if (is_empty(g))
		return ENODATA;
	*entry = (struct ibv_gid_entry){
		.gid = g->address, .gid_index = index, .port_num = port, .gid_type = g->type, .ndev_ifindex = g->ifindex,
	};
	return 0;
}

int ibv_query_pkey(struct ibv_context *c, uint8_t port, int index, __be16 *pkey)
{
	struct port *p = find_port(c, port);
	if (awaits_manager(p))
		*pkey = index == 0 ? 0xffff : 0;
	else
		*pkey = htobe16(p->pkeys[index]);
	return 0;
}

// ---- Memory

struct ibv_pd *ibv_alloc_pd(struct ibv_context *c)
{
	struct ibv_pd *pd = malloc(sizeof *pd);
	*pd = (struct ibv_pd){ .context = c, .handle = ++objects->last_number };
	return pd;
}

int ibv_dealloc_pd(struct ibv_pd *pd)
{
	free(pd);
	return 0;
}

static int64_t pages_of(uint64_t addr, uint64_t length)
{
	return (addr % PAGE_BYTES + length + PAGE_BYTES - 1) / PAGE_BYTES;
}

// count_region adds a region to the counters of its device if sign is 1, and subtracts it if sign is -1.
static void count_region(struct shared_mr *m, int64_t sign)
{
	struct device *d = device_of(&m->owner);
	d->pages += sign * pages_of(m->addr, m->length);
	if (m->access & IBV_ACCESS_RELAXED_ORDERING)
		d->relaxed_bytes += sign * m->length;
	else
		d->strict_bytes += sign * m->length;
}

static void release_region(struct shared_mr *m)
{
	count_region(m, -1);
	m->owner.number = 0;
}

// has_room reports whether a device's budget allows more pages. The caller holds the lock.
static bool has_room(struct device *d, int64_t pages)
{
	if (d->max_pages == 0 || d->pages + pages <= d->max_pages)
		return true;
	// The kernel would have released the regions of the processes that have ended.
	for (struct shared_mr *m = objects->mrs; m < objects->mrs + MAX_OBJECTS; m++) {
		if (m->owner.number != 0 && !process_exists(&m->owner))
			release_region(m);
	}
	return d->pages + pages <= d->max_pages;
}

// host_has_room is like has_room for the budget that a host's devices share.
static bool host_has_room(struct host *h, int64_t pages)
{
	for (int i = 0; i < h->device_count; i++)
		pages += h->devices[i].pages;
	return h->max_pages == 0 || pages <= h->max_pages;
}

struct ibv_mr *ibv_reg_mr(struct ibv_pd *pd, void *addr, size_t length, int access)
{
	struct device *d = device_of(owner_of(pd->context));
	if (access & IBV_ACCESS_RELAXED_ORDERING ? d->reject_relaxed : d->reject_strict) {
		errno = EINVAL;
		return NULL;
	}
	delay(d, &d->register_ns_per_mib, (double)length / (1 << 20));
	if (!command(pd->context))
		return NULL;

	lock();
	int64_t pages = pages_of((uintptr_t)addr, length);
	if (!has_room(d, pages) || !host_has_room(&hosts[owner_of(pd->context)->host], pages)) {
		unlock();
		d->refusals++;
		errno = ENOMEM;
		return NULL;
	}
	struct shared_mr *m = claim_slot(objects->mrs, sizeof *m, pd->context);
	*m = (struct shared_mr){ m->owner, pd->handle, access, (uintptr_t)addr, length };
	count_region(m, 1);
	d->registrations++;
	unlock();

	uint32_t key = m->owner.number;
	struct ibv_mr *mr = malloc(sizeof *mr);
	*mr = (struct ibv_mr){ .context = pd->context, .pd = pd, .addr = addr, .length = length, .lkey = key, .rkey = key };
	return mr;
}

int ibv_dereg_mr(struct ibv_mr *mr)
{
	command(mr->context);
	lock();
	release_region(FIND(objects->mrs, mr->lkey));
	unlock();
	free(mr);
	return 0;
}

// ---- Completion queues. Each has a channel of its own, which holds its shared state.

struct ibv_comp_channel *ibv_create_comp_channel(struct ibv_context *c)
{
	struct channel *ch = calloc(1, sizeof *ch);
	lock();
	ch->shared = claim_slot(objects->cqs, sizeof *ch->shared, c);
	unlock();
	char path[PATH_MAX];
	channel_path(path, ch->shared);
	require(mkfifo(path, 0666) == 0, "cannot create a FIFO");
	ch->channel = (struct ibv_comp_channel){ .context = c, .fd = open_fifo(path) };
	require(ch->channel.fd >= 0, "cannot open a FIFO");
	return &ch->channel;
}

int ibv_destroy_comp_channel(struct ibv_comp_channel *channel)
{
	struct shared_cq *cq = ((struct channel *)channel)->shared;
	char path[PATH_MAX];
	channel_path(path, cq);
	lock();
	while (cq->head != 0)
		pop_completion(cq);
	cq->owner.number = 0;
	unlock();
	unlink(path);
	close(channel->fd);
	free(channel);
	return 0;
}

struct ibv_cq *ibv_create_cq(struct ibv_context *c, int depth, void *context, struct ibv_comp_channel *channel, int vector)
{
	struct channel *ch = (struct channel *)channel;
	require(ch && !ch->cq, "a completion queue needs a channel of its own");
	if (!command(c))
		return NULL;
	ch->shared->depth = depth;
	ch->cq = malloc(sizeof *ch->cq);
	*ch->cq = (struct ibv_cq){ .context = c, .channel = channel, .cq_context = context, .cqe = depth };
	return ch->cq;
}

int ibv_destroy_cq(struct ibv_cq *cq)
{
	command(cq->context);
	free(cq);
	return 0;
}

int ibv_get_cq_event(struct ibv_comp_channel *channel, struct ibv_cq **cq, void **context)
{
	char event;
	*cq = ((struct channel *)channel)->cq;
	*context = (*cq)->cq_context;
	return read(channel->fd, &event, 1) == 1 ? 0 : -1;
}

void ibv_ack_cq_events(struct ibv_cq *cq, unsigned int n) {}

// ---- Queue pairs

struct ibv_qp *ibv_create_qp(struct ibv_pd *pd, struct ibv_qp_init_attr *a)
{
	if (!command(pd->context))
		return NULL;
	struct qp *q = calloc(1, sizeof *q);
	q->qp = (struct ibv_qp){ .context = pd->context, .pd = pd, .send_cq = a->send_cq, .recv_cq = a->recv_cq };
	q->max_send = a->cap.max_send_wr;
	q->unanswered = calloc(q->max_send, sizeof *q->unanswered);
	lock();
	q->shared = claim_slot(objects->qps, sizeof *q->shared, pd->context);
	q->shared->pd = pd->handle;
	q->shared->recv_cq = shared_cq_of(a->recv_cq)->owner.number;
	q->qp.qp_num = q->shared->owner.number;
	local_qps[q->qp.qp_num % MAX_OBJECTS] = q;
	unlock();
	return &q->qp;
}

// resolve checks the path to a peer, as the kernel does. It returns 0 or an errno.
static int resolve(struct shared_qp *q, struct ibv_ah_attr *path)
{
	struct device *d = device_of(&q->owner);
	struct port *p = port_of(q);
	if (d->unresolved > 0) {
		d->delayed++;
		while (d->unresolved)
			usleep(1000);
		d->delayed--;
		return ETIMEDOUT;
	}
	if (!path->is_global)
		return p->link_layer == IBV_LINK_LAYER_ETHERNET || p->grh_required ? EINVAL : 0;
	return path->grh.sgid_index >= MAX_GIDS || is_empty(&p->gids[path->grh.sgid_index]) ? ENODATA : 0;
}

int ibv_modify_qp(struct ibv_qp *qp, struct ibv_qp_attr *a, int mask)
{
	struct shared_qp *q = ((struct qp *)qp)->shared;
	if (!command(qp->context) && a->qp_state != IBV_QPS_ERR)
		return EIO;
	int err = mask & IBV_QP_AV ? resolve(q, &a->ah_attr) : 0;
	if (err)
		return err;
	lock();
	q->state = a->qp_state;
	if (mask & IBV_QP_PORT)
		q->port = a->port_num;
	if (mask & IBV_QP_PKEY_INDEX)
		q->pkey_index = a->pkey_index;
	if (mask & IBV_QP_DEST_QPN)
		q->peer = a->dest_qp_num;
	if (mask & IBV_QP_AV)
		q->path = a->ah_attr;
	if (mask & IBV_QP_TIMEOUT)
		q->timeout = a->timeout;
	if (a->qp_state == IBV_QPS_ERR)
		fail((struct qp *)qp, IBV_WC_WR_FLUSH_ERR);
	unlock();
	return 0;
}

int ibv_destroy_qp(struct ibv_qp *qp)
{
	struct qp *q = (struct qp *)qp;
	command(qp->context);
	lock();
	device_of(&q->shared->owner)->in_flight -= q->unsignaled_bytes;
	q->shared->owner.number = 0;
	unlock();
	free(q->unanswered);
	free(q);
	return 0;
}
