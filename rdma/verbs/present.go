package verbs

import (
	"slices"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// BuildRemedy says how to get this transport into a program that lacks it.
const BuildRemedy = ibv.BuildRemedy

var _ rdma.DeviceFinder = Provider{}

// HasDevice implements rdma.DeviceFinder.
func (p Provider) HasDevice() bool {
	return slices.ContainsFunc(ibv.DeviceNames(), func(name string) bool {
		allowed, _ := p.allows(name)
		return allowed
	})
}

// CheckLibrary returns an error if the host has a device, but this program cannot load libibverbs,
// because it was built without cgo or the library is missing. It opens no device.
func (p Provider) CheckLibrary() error {
	if !p.HasDevice() {
		return nil
	}
	return ibv.Available()
}
