package doctor

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// Network holds the measurements of one-sided READs from this host.
type Network struct {
	Results []Measurement `json:"results"`
	// SkippedNodes is the number of nodes for which no time was left.
	SkippedNodes int `json:"skipped_nodes"`

	Ports []Port `json:"ports"` // the local ports that clients use
}

// Port is a port of one of this host's RDMA devices.
type Port struct {
	Device   string `json:"device"`
	Number   int    `json:"number"`
	MTU      int    `json:"mtu"`
	Software bool   `json:"software"` // Soft-RoCE or Soft-iWARP
	// PCIeBitsPerSecond is the capacity of the device's PCIe link, or zero if it is unknown.
	PCIeBitsPerSecond uint64 `json:"pcie_bits_per_second"`
}

// String returns the port's name in the form DEVICE:PORT.
func (p Port) String() string { return portName(p.Device, p.Number) }

func portName(device string, number int) string { return fmt.Sprintf("%s:%d", device, number) }

// Measurement describes the speed of one path to one node.
type Measurement struct {
	NodeID  uint64 `json:"node"`
	Address string `json:"address"`
	// Port names the only local port that the path may use. It is empty for the path that a client
	// with default settings takes.
	Port      string      `json:"port,omitempty"`
	Transport string      `json:"transport,omitempty"`
	Reason    string      `json:"reason,omitempty"` // why a client uses this transport
	Rails     []rdma.Rail `json:"rails,omitempty"`
	Error     string      `json:"error,omitempty"`

	// P50 and P99 are percentiles of the latency of a 64-byte READ.
	P50 time.Duration `json:"p50_ns"`
	P99 time.Duration `json:"p99_ns"`
	// DataBytes is the size of the node's memory that was read over and over to measure
	// BitsPerSecond. If it is zero, bandwidth was not measured.
	DataBytes     uint64 `json:"data_bytes"`
	BitsPerSecond uint64 `json:"bits_per_second"`
	// LinkBitsPerSecond is the nominal speed of the path, or zero if it is unknown.
	LinkBitsPerSecond uint64 `json:"link_bits_per_second"`
	// BufferError is set if the destination buffers could not be registered.
	BufferError string `json:"buffer_error,omitempty"`
	// Counters holds the increase of this host's counters during the measurement. They include the
	// traffic of other processes.
	Counters Counters `json:"counters,omitempty"`
	// ReceivedBytes is what the measurement itself received while Counters were collected.
	ReceivedBytes uint64 `json:"received_bytes"`
}

// linkShare returns the bandwidth as a fraction of the link speed, if both are known.
func (r *Measurement) linkShare() (share float64, known bool) {
	if r.BitsPerSecond == 0 || r.LinkBitsPerSecond == 0 {
		return 0, false
	}
	return float64(r.BitsPerSecond) / float64(r.LinkBitsPerSecond), true
}
