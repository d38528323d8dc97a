package membership

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestView(t *testing.T) {
	run(t, "keeps the newest copy across restarts", func(t *testing.T, e *env) {
		n, changes := e.startCluster(1)[0], 0
		n.Subscribe(func() { changes++ })
		old, index := n.Nodes()
		n.editRecord(1, func(r *kvdv1.NodeRecord) { r.Zone = "a" })
		n.Update(index, old)
		require.Equal(t, 1, changes)
		e.start(n)
		require.Equal(t, "a", n.Node(1).GetZone())
	})
	run(t, "corrupt file is ignored", func(t *testing.T, e *env) {
		n := e.startCluster(1)[0]
		for _, content := range []string{"", "{", "{}", `{"index": 2, "nodes": [1]}`} {
			require.NoError(t, os.WriteFile(filepath.Join(n.path, viewFile), []byte(content), 0o600))
			e.start(n)
			require.NotNil(t, n.Node(1))
			require.Contains(t, n.logs.String(), viewFile)
		}
	})
	run(t, "node returns before its move is registered", func(t *testing.T, e *env) {
		first := e.startCluster(1)[0]
		n := e.start(e.newNode(first.addr))[0]
		for _, addr := range []string{e.net.FreeAddr(), n.addr} {
			n.stop()
			time.Sleep(3 * time.Second)
			n.addr = addr
			e.start(n)
			got, _ := first.AddressOf(2)
			require.Equal(t, addr, got)
			require.True(t, n.Connected(1))
			// Clear the join addresses, so that the node does not tell its peers that it is back at
			// its old address.
			n.config.Join = nil
		}
		n.transport.Forget(first.addr) // force a new stream, which the peer verifies at the registered address
		time.Sleep(time.Second)
		_, ok := first.reported.Load(uint64(2))
		require.False(t, ok)
	})
}
