package rdma

import (
	"fmt"
	"strings"
)

// PortReporter is implemented by targets and initiators that use the host's RDMA devices.
type PortReporter interface {
	// Ports returns the state of all ports, whether they are used or not. It accesses no device.
	Ports() []Port
}

// A Port describes one port of an RDMA device.
type Port struct {
	Device string
	Number int // from 1, or 0 if the state is that of the whole device
	State  PortState
	Reason string // why the port is not used
	// LacksMemory is set if the port works, but its device has not registered all of the exposed memory.
	LacksMemory bool
}

// PortState says whether a port can carry READs.
type PortState uint8

const (
	// PortUsed means that connections may use the port.
	PortUsed PortState = iota
	// PortExcluded means that the port is left out on purpose, for example by a setting.
	PortExcluded
	// PortUnavailable means that the port would be used if it worked. It may recover at any time.
	PortUnavailable
)

func (p Port) String() string {
	name := p.Device
	if p.Number > 0 {
		name = fmt.Sprintf("%s port %d", p.Device, p.Number)
	}
	if p.State == PortUsed {
		return name
	}
	return name + ": " + p.Reason
}

// CheckPorts returns ErrUnsupported, with the reason for each port, unless one of them is used.
func CheckPorts(ports []Port) error {
	var reasons []string
	for _, p := range ports {
		if p.State == PortUsed {
			return nil
		}
		reasons = append(reasons, p.String())
	}
	return fmt.Errorf("%w: no RDMA port is usable: %s", ErrUnsupported, strings.Join(reasons, "; "))
}
