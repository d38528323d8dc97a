// Calls into the libraries and their drivers.
#ifndef KVD_IBV_SHIM_LIB_H
#define KVD_IBV_SHIM_LIB_H

#include <errno.h>

#include "abi.h"

// The exported functions, which shim_load.c resolves at run time.
extern struct kvd_funcs kvd_f;

// kvd_errno normalizes a driver's return value to a positive errno. Drivers variously return an
// errno, a negative errno, or -1 with errno set.
static inline int kvd_errno(int ret)
{
	if (ret == 0)
		return 0;
	if (ret == -1)
		return errno > 0 ? errno : EIO;
	return ret < 0 ? -ret : ret;
}

// kvd_failed returns the errno of a call that returned NULL, or EIO if errno is not set.
static inline int kvd_failed(void) { return errno > 0 ? errno : EIO; }

// These call the driver of a queue pair or completion queue, and return 0 or a positive errno.

static inline int driver_post_send(uintptr_t handle, struct ibv_send_wr *wr, struct ibv_send_wr **bad)
{
	struct ibv_qp *qp = (struct ibv_qp *)handle;
	errno = 0;
	return kvd_errno(qp->context->ops.post_send(qp, wr, bad));
}

static inline int driver_post_recv(uintptr_t handle, struct ibv_recv_wr *wr, struct ibv_recv_wr **bad)
{
	struct ibv_qp *qp = (struct ibv_qp *)handle;
	errno = 0;
	return kvd_errno(qp->context->ops.post_recv(qp, wr, bad));
}

static inline int driver_arm(uintptr_t handle, int solicited_only)
{
	struct ibv_cq *cq = (struct ibv_cq *)handle;
	errno = 0;
	return kvd_errno(cq->context->ops.req_notify_cq(cq, solicited_only));
}

#endif
