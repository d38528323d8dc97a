package worker

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

// stallingStore acknowledges a fixed number of writes and then blocks.
type mute struct {
	store
	left atomic.Int64
}

func (*mute) ShardOf([]byte) uint32 { return 1 }

func (m *mute) Put(ctx context.Context, _, _ []byte, _ ...client.WriteOption) (uint64, error) {
	if m.left.Add(-1) >= 0 {
		return 1, nil
	}
	<-ctx.Done()
	return 0, ctx.Err()
}

func TestFillGivesUp(t *testing.T) {
	for _, acknowledged := range []int64{0, 5} {
		m := &mute{}
		m.left.Store(acknowledged)
		n, err := fillShard(t.Context(), m, Fill{Shard: 1, Bytes: 1 << 20, Size: 1 << 10, Patience: 20 * time.Millisecond})
		require.ErrorIs(t, err, context.Canceled, "the idle timeout must fire before the write timeout")
		require.EqualValues(t, acknowledged, n)
	}
}

func TestFillGoesOn(t *testing.T) {
	m := &mute{}
	m.left.Store(1 << 20)
	n, err := fillShard(t.Context(), m, Fill{Shard: 1, Bytes: 1 << 20, Size: 1 << 10, Patience: time.Hour})
	require.NoError(t, err)
	require.GreaterOrEqual(t, n, 1<<10)
}
