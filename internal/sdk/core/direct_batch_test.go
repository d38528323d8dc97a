package core

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const directTimeout = 4 * time.Second

// createDirectly creates the keys "0", "1" and so on, of which the odd ones exist, in a bucket that may fail
// each request. The batch takes longer than directTimeout.
func createDirectly(t *testing.T, fail func(s3test.Request) error) []kvd.WriteResult {
	bucket := &s3test.Memory{}
	store := bucket.Store("bucket", func(_ context.Context, r s3test.Request, serve func() error) error {
		time.Sleep(200 * time.Millisecond)
		if err := fail(r); err != nil {
			return err
		}
		return serve()
	})
	cfg := Config{Config: kvd.Config{Namespace: store.URL, CallTimeout: directTimeout}}
	cfg.Direct = &DirectConfig{Store: store, Changed: func(string) {}}
	c, err := Dial(t.Context(), cfg)
	require.NoError(t, err)
	defer func() { _ = c.Close() }()
	entries := make([]kvd.Entry, 2000)
	for i := range entries {
		entries[i].Key = fmt.Append(nil, i)
		if i%2 == 1 {
			bucket.Put(fmt.Sprint(i), nil)
		}
	}
	return c.PutMany(t.Context(), entries, IfAbsent())
}

func TestFailedDirectWriteFailsNoOther(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		results := createDirectly(t, func(r s3test.Request) error {
			isLost := r.Key == "0" && r.Op == s3test.OpPut
			if isLost || r.Key == "1" {
				return origin.ErrUnavailable
			}
			return nil
		})
		require.ErrorIs(t, results[0].Err, kvd.ErrOutcomeUnknown)
		require.ErrorIs(t, results[1].Err, context.DeadlineExceeded)
		for i := 2; i < len(results); i += 2 {
			require.NoError(t, results[i].Err, i)
			require.ErrorIs(t, results[i+1].Err, kvd.ErrConflict, i+1)
		}
	})
}

func TestOutageFailsADirectBatchPromptly(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		outage := time.Now().Add(time.Second)
		results := createDirectly(t, func(s3test.Request) error {
			if time.Now().After(outage) {
				return origin.ErrUnavailable
			}
			return nil
		})
		require.ErrorIs(t, results[len(results)-1].Err, kvd.ErrOriginUnavailable)
		require.Less(t, time.Since(outage), 3*directTimeout)
	})
}
