package object_test

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestCommitIsListedOnceForReadersThatLeaveAtOnce(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const listingTime = 3 * time.Second
		bucket := &s3test.Memory{}
		bucket.Put("config", []byte("text"))
		var listings atomic.Int64
		var opened atomic.Bool // the check of a new namespace lists too
		store := bucket.Store("hub", func(_ context.Context, r s3test.Request, serve func() error) error {
			if r.Op == s3test.OpList && opened.Load() {
				listings.Add(1)
				time.Sleep(listingTime)
			}
			return serve()
		})
		store.URL = "hf://org/model@" + strings.Repeat("a", 40) + "/"
		cfg := servertest.StartWithStore(t, 1, store)
		cfg.Namespace = store.URL
		// With latency, a read ends before work in the background that needs more round trips.
		var lag atomic.Int64
		lag.Store(int64(10 * time.Millisecond))
		cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			return servertest.LaggingConn{Conn: conn, Lag: &lag}, err
		}
		observer, err := core.Dial(t.Context(), cfg)
		require.NoError(t, err)
		defer observer.Close()
		opened.Store(true)

		began := time.Now()
		for range 2 {
			reader, err := core.Dial(t.Context(), cfg)
			require.NoError(t, err)
			_, err = reader.Stat(t.Context(), []byte("config"))
			require.NoError(t, err)
			require.NoError(t, reader.Close())
		}
		require.Less(t, time.Since(began), listingTime, "a reader does not wait for the listing")

		time.Sleep(2 * listingTime)
		revisions, err := observer.Revisions(t.Context())
		require.NoError(t, err)
		require.Len(t, revisions, 1)
		require.EqualValues(t, 1, listings.Load())
	})
}
