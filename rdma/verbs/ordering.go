package verbs

import (
	"errors"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// registerRelaxed registers b with PCIe relaxed ordering if the library and device accept it. Some
// processors reach less than half of their bandwidth without it. It is safe wherever nothing
// depends on the order of accesses between two completions or fences.
func registerRelaxed(pd *ibv.PD, b []byte, access ibv.Access) (*ibv.MR, error) {
	if mr, err := pd.RegMR(b, access|ibv.AccessRelaxedOrdering); err == nil {
		return mr, nil
	}
	return pd.RegMR(b, access)
}

// errRelaxedOnly is the reason why a target does not use a device for which isRelaxedOnly is true.
// An initiator can use such a device, because it has no control region.
var errRelaxedOnly = errors.New("the device registers memory only with relaxed ordering, " +
	"but a node needs strict ordering to keep reads linearizable")

// isRelaxedOnly reports whether a device refuses to register strictly ordered memory, as the
// firmware of some new cards does. libibverbs has no attribute for this, so isRelaxedOnly registers
// one page in both ways. If that fails for any other reason, the result is false, and the
// registration of a real region later reports the reason.
func isRelaxedOnly(ctx *ibv.Context) bool {
	page, err := rdma.AllocMemory("kvd-ordering", 1, rdma.MemoryOptions{})
	if err != nil {
		return false
	}
	defer func() { _ = page.Free() }()
	pd, err := ctx.NewPD()
	if err != nil {
		return false
	}
	defer func() { _ = pd.Close() }()
	try := func(access ibv.Access) error {
		mr, err := pd.RegMR(page.Bytes(), access)
		if err == nil {
			_ = mr.Close()
		}
		return err
	}
	strictErr := try(ibv.AccessRemoteRead)
	if strictErr == nil || isMemoryLimit(strictErr) {
		return false
	}
	return try(ibv.AccessRemoteRead|ibv.AccessRelaxedOrdering) == nil
}
