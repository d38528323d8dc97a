//go:build !linux

package shm

import (
	"fmt"
	"runtime"

	"github.com/kvd-io/kvd/rdma"
)

func unsupported() error {
	return fmt.Errorf("%w: shm requires Linux, not %s; use tcp", rdma.ErrUnsupported, runtime.GOOS)
}

// NewTarget implements rdma.Provider: always ErrUnsupported on this system.
func (p *Provider) NewTarget(rdma.TargetConfig) (rdma.Target, error) { return nil, unsupported() }

// NewInitiator implements rdma.Provider: always ErrUnsupported on this system.
func (p *Provider) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) {
	return nil, unsupported()
}

// HostID returns the empty string on this platform.
func HostID() string { return "" }

// ScanMappers returns ErrUnsupported on this platform.
func ScanMappers(string, string) ([]Mapper, error) { return nil, unsupported() }
