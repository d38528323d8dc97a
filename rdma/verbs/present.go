package verbs

import (
	"slices"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

var _ rdma.DeviceFinder = Provider{}

// HasDevice implements rdma.DeviceFinder. It ignores Devices, so that a misspelled name does not pass
// for a decision to do without RDMA.
func (p Provider) HasDevice() bool {
	p.Devices = nil
	return slices.ContainsFunc(ibv.DeviceNames(), func(name string) bool {
		allowed, _ := p.allows(name)
		return allowed
	})
}
