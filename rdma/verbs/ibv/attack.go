//go:build rdmaguest && linux && cgo

package ibv

/*
#include "attack.h"
*/
import "C"

import "fmt"

// Attack is an operation that a kvd target must reject. It exists only in test builds.
type Attack int

const (
	AttackWrite Attack = iota
	AttackFetchAdd
	AttackCompareSwap
)

func (a Attack) String() string {
	return [...]string{"remote WRITE", "FETCH_ADD", "COMPARE_SWAP"}[a]
}

// PostAttack posts the forbidden operation a with the addresses in wr and requests a completion.
// Atomic operations require a length of 8 bytes.
func (q *QP) PostAttack(a Attack, wr ReadWR) error {
	errno := C.kvd_post_attack(C.uintptr_t(q.handle()), C.int(a), C.uint64_t(wr.ID),
		C.uint64_t(wr.LocalAddr), C.uint32_t(wr.Length),
		C.uint32_t(wr.LKey), C.uint64_t(wr.RemoteAddr), C.uint32_t(wr.RKey))
	return callError(errnoT(errno), "ibv_post_send", "%s", fmt.Sprintf("%s on queue pair %d", a, q.num))
}
