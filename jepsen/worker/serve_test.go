package worker

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// slowStore blocks a call until released and records its start and end times.
type slowStore struct {
	err         error
	entered     chan struct{}
	release     chan struct{}
	began, over int64
}

func (s *slowStore) hold() {
	s.began = Now()
	close(s.entered)
	<-s.release
	s.over = Now()
}

func (s *slowStore) value() kvd.Value { return kvd.Value{Data: Value(7, 64), Version: 3} }

func (s *slowStore) Get(context.Context, []byte, ...core.ReadOption) (kvd.Value, error) {
	s.hold()
	return s.value(), s.err
}

func (s *slowStore) GetMany(_ context.Context, items []kvd.Item, _ []byte, _ ...core.ReadOption) []kvd.Result {
	s.hold()
	out := make([]kvd.Result, len(items))
	for i := range out {
		out[i] = kvd.Result{Value: s.value(), Err: s.err}
	}
	return out
}

func (s *slowStore) List(context.Context, []byte, ...core.ListOption) iter.Seq2[kvd.Item, error] {
	return func(yield func(kvd.Item, error) bool) {
		s.hold()
		yield(kvd.Item{Key: []byte("k"), Value: Value(7, 64), Version: 3}, s.err)
	}
}

func (s *slowStore) Put(context.Context, []byte, []byte, ...core.WriteOption) (uint64, error) {
	s.hold()
	return 3, s.err
}

func (s *slowStore) Delete(context.Context, []byte, ...core.WriteOption) (uint64, error) {
	s.hold()
	return 3, s.err
}

func (s *slowStore) ShardOf([]byte) uint32 { return 1 }

// TestTimesEncloseTheCall checks an operation's recorded call and return times. An interval that is
// too wide hides violations, and one that is too narrow reports false ones.
func TestTimesEncloseTheCall(t *testing.T) {
	kinds := []history.Kind{
		history.Get, history.Many, history.List, history.Put, history.Add, history.Swap, history.Del, history.Drop,
	}
	for _, kind := range kinds {
		for _, err := range []error{nil, errors.New("lost"), kvd.ErrUnavailable} {
			t.Run(fmt.Sprintf("%s/%v", kind, err), func(t *testing.T) {
				s := &slowStore{err: err, entered: make(chan struct{}), release: make(chan struct{})}
				op := &history.Op{Kind: kind, Key: "k", Keys: []string{"k", "l"}, Value: 7, Size: 64, Expect: 2}
				before := Now()
				done := make(chan struct{})
				go func() {
					defer close(done)
					run(t.Context(), s, op)
				}()
				<-s.entered
				<-time.After(5 * time.Millisecond) // separate the start and end times
				close(s.release)
				<-done
				after := Now()
				require.GreaterOrEqual(t, op.Call, before, "Call is too early")
				require.LessOrEqual(t, op.Call, s.began, "Call is too late")
				require.GreaterOrEqual(t, op.Return, s.over, "Return is too early")
				require.LessOrEqual(t, op.Return, after, "Return is too late")
			})
		}
	}
}

// stallingStore acknowledges a fixed number of writes and then blocks.
type stallingStore struct {
	store
	left atomic.Int64
}

func (*stallingStore) ShardOf([]byte) uint32 { return 1 }

func (m *stallingStore) Put(ctx context.Context, _, _ []byte, _ ...core.WriteOption) (uint64, error) {
	if m.left.Add(-1) >= 0 {
		return 1, nil
	}
	<-ctx.Done()
	return 0, ctx.Err()
}

func TestFillIdleTimeout(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, acknowledged := range []int64{0, 5} {
			m := &stallingStore{}
			m.left.Store(acknowledged)
			n, err := fillShard(t.Context(), m,
				Fill{Shard: 1, Bytes: 1 << 20, Size: 1 << 10, IdleTimeout: 20 * time.Millisecond})
			require.ErrorIs(t, err, context.Canceled, "the idle timeout must fire before the write timeout")
			require.EqualValues(t, acknowledged, n)
		}
	})
}

func TestFillCompletes(t *testing.T) {
	m := &stallingStore{}
	m.left.Store(1 << 20)
	n, err := fillShard(t.Context(), m, Fill{Shard: 1, Bytes: 1 << 20, Size: 1 << 10, IdleTimeout: time.Hour})
	require.NoError(t, err)
	require.GreaterOrEqual(t, n, 1<<10)
}
