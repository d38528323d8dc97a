package engine

import (
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// A received snapshot is synced incrementally, so that a large final sync cannot delay Raft log
// writes.
func TestIncomingSyncsIncrementally(t *testing.T) {
	const values, bytes = 40, 256 << 10
	g := openChecked(t, testConfig(vfs.NewMem())).Group(1)
	b := g.NewBatch()
	random := rand.NewChaCha8([32]byte{1})
	for i := range values {
		data := make([]byte, bytes)
		_, _ = random.Read(data) // incompressible
		require.NoError(t, b.Put(1, benchKey(i), Value{Data: data, Version: 7}))
	}
	require.NoError(t,
		b.SetMeta(Meta{Applied: 7, AppliedTerm: 2, ConfigID: 3, Conf: &raftpb.ConfState{Voters: []uint64{1, 2}}}))
	require.NoError(t, b.Commit())

	var began atomic.Int64
	fs := inject(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		switch op.Kind { // MemFS falls back from SyncTo to a full sync
		case errorfs.OpFileSyncTo, errorfs.OpFileSync, errorfs.OpFileSyncData:
			if strings.Contains(op.Path, incomingDir) {
				began.Add(1)
			}
		}
		return nil
	}))
	st, err := openChecked(t, testConfig(fs)).NewIncoming(1)
	require.NoError(t, err)
	receive(t, g, st, values*2, 0)
	// Pebble syncs about every 1.5 MiB, because it leaves the last MiB unsynced.
	require.Greater(t, began.Load(), int64(values*bytes/(2<<20)))
	require.NoError(t, st.Finish())
	_, err = st.Install()
	require.NoError(t, err)
}
