//go:build linux && cgo

#include "message.h"
#include "shim_lib.h"

#include <arpa/inet.h>
#include <string.h>

int kvd_post_message(uintptr_t qp, uint64_t id, uint32_t imm)
{
	struct ibv_send_wr wr, *bad = NULL;
	memset(&wr, 0, sizeof wr);
	wr.wr_id = id;
	wr.opcode = IBV_WR_SEND_WITH_IMM;
	wr.imm_data = htonl(imm);
	wr.send_flags = IBV_SEND_SIGNALED | IBV_SEND_SOLICITED;
	return driver_post_send(qp, &wr, &bad);
}

int kvd_post_recv(uintptr_t qp, uint64_t id)
{
	struct ibv_sge none = { 0, 0, 0 };
	struct ibv_recv_wr wr, *bad = NULL;
	memset(&wr, 0, sizeof wr);
	wr.wr_id = id;
	if (((struct ibv_qp *)qp)->context->device->transport_type == IBV_TRANSPORT_IWARP) {
		// Soft-iWARP requires a scatter entry even for an empty receive.
		wr.sg_list = &none;
		wr.num_sge = 1;
	}
	return driver_post_recv(qp, &wr, &bad);
}

// Inline data is copied during the call and needs no registration.
int kvd_post_inline(uintptr_t qp, uint64_t id, const uint8_t *payload, int len)
{
	struct ibv_sge sge = { (uintptr_t)payload, len, 0 };
	struct ibv_send_wr wr, *bad = NULL;
	memset(&wr, 0, sizeof wr);
	wr.wr_id = id;
	wr.opcode = IBV_WR_SEND;
	wr.send_flags = IBV_SEND_SIGNALED | IBV_SEND_SOLICITED;
	if (len > 0) {
		wr.sg_list = &sge;
		wr.num_sge = 1;
		wr.send_flags |= IBV_SEND_INLINE;
	}
	return driver_post_send(qp, &wr, &bad);
}

int kvd_post_recv_into(uintptr_t qp, uint64_t id, uint64_t addr, uint32_t length, uint32_t lkey)
{
	struct ibv_sge sge = { addr, length, lkey };
	struct ibv_recv_wr wr, *bad = NULL;
	memset(&wr, 0, sizeof wr);
	wr.wr_id = id;
	wr.sg_list = &sge;
	wr.num_sge = 1;
	return driver_post_recv(qp, &wr, &bad);
}

int kvd_arm_solicited(uintptr_t cq)
{
	return driver_arm(cq, 1);
}
