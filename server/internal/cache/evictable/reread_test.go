package evictable_test

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

// A slowConn receives through a link that it shares with others.
type slowConn struct {
	net.Conn
	link           chan struct{} // has an element while the link is busy
	bytesPerSecond int
}

func (c slowConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.link <- struct{}{}
	time.Sleep(time.Second * time.Duration(n) / time.Duration(c.bytesPerSecond))
	<-c.link
	return n, err
}

func TestSlowGetOutlastsFrequentPuts(t *testing.T) {
	const (
		chunks = 128 // twice as many as a get requests at once
		size   = chunks * layout.ChunkSize
		grace  = 20 * time.Second
	)
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, 10*size, func(cfg *server.Config) {
			cfg.ChunkGrace = grace
			cfg.DiskCacheBytes = 8 * size
		})
		value := make([]byte, size)
		f.Store("key", value)
		link := make(chan struct{}, 1)
		f.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			return slowConn{conn, link, size / 3}, err
		}
		reader := f.Dial()

		putting, stop := context.WithCancel(f.ctx)
		var writer sync.WaitGroup
		defer writer.Wait()
		defer stop()
		writer.Go(func() {
			for syncutil.Sleep(putting, time.Second) {
				value[0]++
				value[size-1]++
				_, err := f.Client.Put(f.ctx, []byte("key"), value)
				assert.NoError(t, err)
			}
		})
		ctx, cancel := context.WithTimeout(f.ctx, grace/2)
		defer cancel()
		got, err := reader.Get(ctx, []byte("key"))
		require.NoError(t, err)
		require.NotZero(t, got.Data[0], "the get must have started over")
		require.Equal(t, got.Data[0], got.Data[size-1])

		stop()
		writer.Wait()
		require.Equal(t, 2*chunks, f.chunks(), "only the reread value and the newest one are kept")
		time.Sleep(grace)
		require.Equal(t, chunks, f.chunks())
	})
}
