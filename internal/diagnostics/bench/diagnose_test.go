package bench

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/diagnostics/doctor"
	"github.com/kvd-io/kvd/rdma"
)

const linkSpeed = 400e9

// healthyReport has two nodes and two ports. Each node has a default path and one per port, in
// that order.
func healthyReport() *Report {
	r := &Report{}
	var rails []rdma.Rail
	for _, device := range []string{"mlx5_0", "mlx5_1"} {
		r.Ports = append(r.Ports, Port{Device: device, Number: 1, MTU: 4096, PCIeBitsPerSecond: 435e9})
		rails = append(rails,
			rdma.Rail{Device: device, Port: 1, RemoteDevice: device, RemotePort: 1, BitsPerSecond: linkSpeed})
	}
	add := func(node uint64, port string, rails []rdma.Rail) {
		link := uint64(len(rails)) * linkSpeed
		r.Results = append(r.Results, Result{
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

func TestDiagnose(t *testing.T) {
	require.Empty(t, diagnose(healthyReport()))

	slow := func(r *Report, results ...int) {
		for _, i := range results {
			r.Results[i].BitsPerSecond /= 2
		}
	}
	counted := func(name string, n uint64) func(*Report) {
		return func(r *Report) {
			slow(r, 1)
			r.Results[1].Counters[name] += n
		}
	}
	for name, c := range map[string]struct {
		change        func(*Report)
		level         doctor.Level
		area, message string
	}{
		"loss":          {counted("packet_seq_err", 9), doctor.Problem, "node 1 via mlx5_0:1", "retransmitted"},
		"congestion":    {counted("np_ecn_marked_roce_packets", 9), doctor.Problem, "node 1 via mlx5_0:1", "congested"},
		"bad cable":     {counted("symbol_error", 1), doctor.Problem, "node 1 via mlx5_0:1", "corrupted"},
		"other traffic": {counted("port_rcv_data", 1<<28), doctor.Notice, "node 1 via mlx5_0:1", "other traffic"},
		"slow node": {func(r *Report) {
			slow(r, 3, 4, 5)
		}, doctor.Problem, "node 2 via mlx5_0:1, mlx5_1:1", "the node or its link"},
		"slow rail": {func(r *Report) { slow(r, 2, 5) }, doctor.Problem, "nodes 1, 2 via mlx5_1:1", "this rail"},
		"slow sum":  {func(r *Report) { slow(r, 0, 3) }, doctor.Notice, "nodes 1, 2", "limits their sum"},
		"all slow": {func(r *Report) {
			slow(r, 0, 1, 2, 3, 4, 5)
		}, doctor.Problem, "nodes 1, 2 via mlx5_0:1, mlx5_1:1", "host setting"},
		"narrow slot": {func(r *Report) {
			slow(r, 1, 4)
			r.Ports[0].PCIeBitsPerSecond /= 2
		}, doctor.Problem, "nodes 1, 2 via mlx5_0:1", "PCIe"},
		"memlock": {func(r *Report) {
			slow(r, 1)
			r.Results[1].BufferError = "out of memory"
		}, doctor.Problem, "node 1 via mlx5_0:1", "register"},
		"dead rail": {func(r *Report) {
			r.Results[2].Error = "timeout"
		}, doctor.Problem, "node 1 via mlx5_1:1", "another rail reaches"},
		"fallback": {func(r *Report) {
			r.Results[0].Transport = transportTCP
			r.Results[0].Rails = nil
		}, doctor.Problem, "node 1", "over TCP although"},
		"no data": {func(r *Report) { r.Results[0].DataBytes = 0 }, doctor.Notice, "node 1", "not measured"},
	} {
		t.Run(name, func(t *testing.T) {
			r := healthyReport()
			c.change(r)
			r.Findings = diagnose(r)
			require.Len(t, r.Findings, 1)
			require.Equal(t, c.level, r.Findings[0].Level)
			require.Equal(t, c.area, r.Findings[0].Area)
			var out strings.Builder
			r.Print(&out)
			require.Contains(t, out.String(), c.message)
		})
	}
}
