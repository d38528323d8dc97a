package chunks

import (
	"errors"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A firewall that drops packets makes every attempt to connect time out.
func TestReadsWaitOnceForSessionThatNeverOpens(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		pool := newSessionPool(&Config{
			Providers: []rdma.Provider{tcp.Provider{}},
			Logger:    slog.New(slog.DiscardHandler),
			Dialer: silentMember{Dialer: peer.DialerFunc(func(uint64) grpc.ClientConnInterface {
				time.Sleep(connectTimeout)
				return peer.FailedConn{Err: errors.New("timed out")}
			})},
		})
		var waited time.Duration
		for range 60 {
			start := time.Now()
			require.Nil(t, pool.get(t.Context(), 2, &kvdv1.NamespaceInfo{OneSided: true}))
			waited += time.Since(start)
			time.Sleep(time.Second)
		}
		require.NoError(t, pool.close())
		require.Equal(t, maxOpenWait, waited)
	})
}
