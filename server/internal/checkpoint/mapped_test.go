//go:build linux

package checkpoint_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestNodeTakesAWriteFromTheWritersFile(t *testing.T) {
	t.Parallel()
	provider := &shm.Provider{SocketDir: t.TempDir()}
	w := servertest.StartWritableWithConfig(t, 1, 0, func(cfg *server.Config) {
		cfg.MaxInlineBytes = 1 << 20
		cfg.HostID = shm.HostID()
		cfg.Providers = []rdma.Provider{provider}
	})
	w.ClientConfig.Transport = kvd.TransportAuto
	w.ClientConfig.Providers = []rdma.Provider{provider}
	client := w.Dial("runs")

	const offset = 4097
	value := servertest.RandomValue(9<<20 + 1)
	file, err := rdma.AllocMemory("segment", uint64(offset+len(value)), rdma.MemoryOptions{Shareable: true})
	require.NoError(t, err)
	defer func() { require.NoError(t, file.Free()) }()
	save := func() {
		writer, err := client.Create(w.Ctx, []byte("k"))
		require.NoError(t, err)
		_, err = writer.Write([]byte("header"))
		require.NoError(t, err)
		_, err = writer.WriteMapped(core.Mapped{Data: value, FD: file.FD(), Offset: offset})
		require.NoError(t, err)
		clear(file.Bytes())
		require.NoError(t, writer.Close())

		want := slices.Concat([]byte("header"), value)
		require.Equal(t, layout.Digest(want), writer.Info().Digest)
		got, err := client.Get(w.Ctx, []byte("k"))
		require.NoError(t, err)
		require.True(t, slices.Equal(want, got.Data))
	}

	copy(file.Bytes()[offset:], value)
	save()
	require.Equal(t, "shm", receivedOver(t, w.Nodes[0]))

	// The file now differs from what the client hashes. The node can notice that only if it reads the file.
	save()
	require.Equal(t, "grpc,shm", receivedOver(t, w.Nodes[0]))
}
