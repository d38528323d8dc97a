package doctor

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
)

const linkSpeed = 400e9

// healthyNetwork has two nodes and two ports. Each node has a default path and one per port, in
// that order.
func healthyNetwork() *Network {
	r := &Network{}
	var rails []rdma.Rail
	for _, device := range []string{"mlx5_0", "mlx5_1"} {
		r.Ports = append(r.Ports, Port{Device: device, Number: 1, MTU: 4096, PCIeBitsPerSecond: 435e9})
		rails = append(rails,
			rdma.Rail{Device: device, Port: 1, RemoteDevice: device, RemotePort: 1, BitsPerSecond: linkSpeed})
	}
	add := func(node uint64, port string, rails []rdma.Rail) {
		link := uint64(len(rails)) * linkSpeed
		r.Results = append(r.Results, Measurement{
			NodeID:            node,
			Port:              port,
			Transport:         "verbs",
			Rails:             rails,
			DataBytes:         1 << 26,
			ReceivedBytes:     1 << 30,
			BitsPerSecond:     link * 9 / 10,
			LinkBitsPerSecond: link,
			Counters:          Counters{"port_rcv_data": 1 << 28},
		})
	}
	for _, node := range []uint64{1, 2} {
		add(node, "", rails)
		add(node, "mlx5_0:1", rails[:1])
		add(node, "mlx5_1:1", rails[1:])
	}
	return r
}

func TestDiagnoseNetwork(t *testing.T) {
	h, v := roce()
	require.Empty(t, diagnose(&Report{Host: h, RDMA: v, Network: healthyNetwork()}, Requirements{}))

	slow := func(r *Network, results ...int) {
		for _, i := range results {
			r.Results[i].BitsPerSecond /= 2
		}
	}
	counted := func(name string, n uint64) func(*Network) {
		return func(r *Network) {
			slow(r, 1)
			r.Results[1].Counters[name] += n
		}
	}
	for name, c := range map[string]struct {
		change        func(*Network)
		level         Level
		area, message string
	}{
		"loss": {
			change:  counted("packet_seq_err", 9),
			level:   Problem,
			area:    "node 1 via mlx5_0:1",
			message: "retransmitted",
		},
		"congestion": {
			change:  counted("np_ecn_marked_roce_packets", 9),
			level:   Problem,
			area:    "node 1 via mlx5_0:1",
			message: "congested",
		},
		"bad cable": {
			change:  counted("symbol_error", 1),
			level:   Problem,
			area:    "node 1 via mlx5_0:1",
			message: "corrupted",
		},
		"other traffic": {
			change:  counted("port_rcv_data", 1<<28),
			level:   Notice,
			area:    "node 1 via mlx5_0:1",
			message: "other traffic",
		},
		"slow node": {
			change: func(r *Network) {
				slow(r, 3, 4, 5)
			},
			level:   Problem,
			area:    "node 2 via mlx5_0:1, mlx5_1:1",
			message: "the node or its link",
		},
		"slow rail": {
			change:  func(r *Network) { slow(r, 2, 5) },
			level:   Problem,
			area:    "nodes 1, 2 via mlx5_1:1",
			message: "this rail",
		},
		"slow sum": {
			change:  func(r *Network) { slow(r, 0, 3) },
			level:   Notice,
			area:    "nodes 1, 2",
			message: "limits their sum",
		},
		"all slow": {
			change: func(r *Network) {
				slow(r, 0, 1, 2, 3, 4, 5)
			},
			level:   Problem,
			area:    "nodes 1, 2 via mlx5_0:1, mlx5_1:1",
			message: "host setting",
		},
		"narrow slot": {
			change: func(r *Network) {
				slow(r, 1, 4)
				r.Ports[0].PCIeBitsPerSecond /= 2
			},
			level:   Problem,
			area:    "nodes 1, 2 via mlx5_0:1",
			message: "PCIe",
		},
		"memlock": {
			change: func(r *Network) {
				slow(r, 1)
				r.Results[1].BufferError = "out of memory"
			},
			level:   Problem,
			area:    "node 1 via mlx5_0:1",
			message: "register",
		},
		"memlock at full speed": {
			change:  func(r *Network) { r.Results[1].BufferError = "out of memory" },
			level:   Notice,
			area:    "node 1 via mlx5_0:1",
			message: "register",
		},
		"dead rail": {
			change: func(r *Network) {
				r.Results[2].Error = "timeout"
			},
			level:   Problem,
			area:    "node 1 via mlx5_1:1",
			message: "another rail reaches",
		},
		"fallback": {
			change: func(r *Network) {
				r.Results[0].Transport = transportTCP
				r.Results[0].Rails = nil
			},
			level:   Problem,
			area:    "node 1",
			message: "over TCP although",
		},
		"no data": {
			change:  func(r *Network) { r.Results[0].DataBytes = 0 },
			level:   Notice,
			area:    "node 1",
			message: "not measured",
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := Report{Host: h, RDMA: v, Network: healthyNetwork()}
			c.change(r.Network)
			r.evaluate(Requirements{})
			require.Len(t, r.Findings, 1)
			require.Equal(t, c.level, r.Findings[0].Level)
			require.Equal(t, c.area, r.Findings[0].Area)
			require.Contains(t, r.Findings[0].Message, c.message)
			require.Equal(t, c.level == Notice, r.Healthy)
			var out strings.Builder
			r.Print(&out)
			require.Contains(t, out.String(), "mlx5_0:1 to mlx5_0:1")
		})
	}
}
