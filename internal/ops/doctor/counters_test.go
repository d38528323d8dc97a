package doctor

import (
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func TestCounters(t *testing.T) {
	files := fstest.MapFS{}
	write := func(name, text string) { files[name] = &fstest.MapFile{Data: []byte(text + "\n")} }
	const device = devicesDir + "/mlx5_0/"
	write(device+"device/current_link_speed", "16.0 GT/s PCIe")
	write(device+"device/current_link_width", "8")
	write(device+"ports/1/counters/port_xmit_wait", "10")
	write(device+"ports/1/counters/unsupported", "N/A (no PMA)")
	write(device+"ports/1/hw_counters/packet_seq_err", "5")
	write(device+"ports/1/hw_counters/lifespan", "10")
	sys := fakeHostView(files)
	sys.process = fakeProcess(t, "net/snmp", "Ip: Forwarding\nIp: 1\nTcp: OutSegs RetransSegs\nTcp: 100 7\n")

	require.InEpsilon(t, 108.8e9, sys.pcieSpeed("mlx5_0"), 0.001)
	require.Zero(t, sys.pcieSpeed("rxe0"))

	path := &Measurement{Rails: []rdma.Rail{{Device: "mlx5_0", Port: 1}}}
	before := sys.counters(path)
	write(device+"ports/1/hw_counters/packet_seq_err", "8")
	write(device+"ports/1/counters/port_xmit_wait", "0") // reset by an operator
	require.Equal(t, Counters{"packet_seq_err": 3}, sys.counters(path).since(before))

	require.Equal(t, Counters{"RetransSegs": 7}, sys.counters(&Measurement{Transport: transportTCP}))
}
