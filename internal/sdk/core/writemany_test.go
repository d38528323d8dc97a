package core

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/storage/layout"
)

func numberedEntries(n, keys int) (entries []kvd.Entry) {
	for i := range n {
		entries = append(entries, kvd.Entry{Key: fmt.Append(nil, "k", i%keys), Value: fmt.Append(nil, i)})
	}
	return entries
}

func TestWriteMany(t *testing.T) {
	runVirtual(t, "results and order under backpressure", func(t *testing.T) {
		f := start(t, clienttest.Options{Shards: 4}, netOptions{sync: true}, nil)
		var puts atomic.Int32
		f.onPutDo(func(*clienttest.Node, *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
			if puts.Add(1) > 5 {
				return nil, nil
			}
			return nil, clienttest.FailWith(codes.ResourceExhausted,
				&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_EXHAUSTED, RetryAfterMs: 50})
		})
		results := f.c.PutMany(t.Context(), append(numberedEntries(300, 10), kvd.Entry{}))
		for i, r := range results[:290] {
			require.NoError(t, r.Err)
			require.Less(t, r.Version, results[i+10].Version)
		}
		require.ErrorIs(t, results[300].Err, kvd.ErrInvalid)
		f.want(t, "k3", "293")

		results = f.c.DeleteMany(t.Context(), [][]byte{[]byte("k3"), []byte("absent")})
		require.NoError(t, results[0].Err)
		require.ErrorIs(t, results[1].Err, kvd.ErrNotFound)
		f.wantAbsent(t, "k3")

		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		require.ErrorIs(t, f.c.PutMany(ctx, numberedEntries(1, 1))[0].Err, context.Canceled)
	})
	runVirtual(t, "a batch whose results are lost is applied once", func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		var puts atomic.Int32
		f.Locked(func() {
			f.AfterPut = func(*clienttest.Node, *kvdv1.PutRequest) error {
				if puts.Add(1) > 3 {
					return nil
				}
				return clienttest.FailWith(codes.Unknown, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN})
			}
		})
		for _, r := range f.c.PutMany(t.Context(), numberedEntries(20, 20), IfAbsent()) {
			require.NoError(t, r.Err, "a retry must not conflict with the first attempt")
		}
		require.EqualValues(t, 3, f.c.Stats().AmbiguousAttempts)
	})
	runVirtual(t, "requests", func(t *testing.T) {
		large := numberedEntries(8, 8)
		for i := range large {
			large[i].Value = make([]byte, layout.MaxBatchBytes/5)
		}
		for _, c := range []struct {
			name     string
			entries  []kvd.Entry
			requests int32
		}{
			{name: "a full batch", entries: numberedEntries(layout.MaxBatchWrites, layout.MaxBatchWrites), requests: 1},
			{name: "too many writes", entries: numberedEntries(layout.MaxBatchWrites+2, layout.MaxBatchWrites+2), requests: 2},
			{name: "too many bytes", entries: large, requests: 2},
			{name: "each key three times", entries: numberedEntries(30, 10), requests: 3},
		} {
			f := start(t, clienttest.Options{Shards: 1}, netOptions{sync: true}, nil)
			var requests atomic.Int32
			f.onPutDo(func(*clienttest.Node, *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
				requests.Add(1)
				return nil, clienttest.FailWith(codes.InvalidArgument,
					&kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT})
			})
			for _, r := range f.c.PutMany(t.Context(), c.entries) {
				require.ErrorIs(t, r.Err, kvd.ErrInvalid, c.name)
			}
			require.Equal(t, c.requests, requests.Load(), c.name)
		}
	})
	runVirtual(t, "an unavailable shard times out once", func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, func(c *Config) { c.CallTimeout = time.Second })
		for _, n := range f.Nodes {
			f.Partition(n.ID)
		}
		began := time.Now()
		for _, r := range f.c.PutMany(t.Context(), numberedEntries(20, 1)) {
			require.Error(t, r.Err)
		}
		require.Less(t, time.Since(began), 2*time.Second)
	})
}
