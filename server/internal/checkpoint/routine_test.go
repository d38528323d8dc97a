package checkpoint_test

import (
	"net"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
)

// The tests in this file check that routine events fail no save.

// A slowListener's connections receive 2 Mbit/s each while slow is set.
type slowListener struct {
	net.Listener
	slow *atomic.Bool
}

func (l slowListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return slowConn{conn, l.slow}, err
}

type slowConn struct {
	net.Conn
	slow *atomic.Bool
}

func (c slowConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p[:min(len(p), 16<<10)])
	if c.slow.Load() {
		time.Sleep(time.Duration(n) * 4 * time.Microsecond)
	}
	return n, err
}

// Node 4 is slow, and is the partner of node 2.
func TestSaveAvoidsSlowHolders(t *testing.T) {
	for name, host := range map[string]string{"Partner": "host-2", "WriterWithoutNode": "elsewhere"} {
		t.Run(name, func(t *testing.T) {
			var slow atomic.Bool
			throttle := func(cfg *server.Config) {
				servertest.Network().BufferBytes = 32 << 10
				cfg.MaxInlineBytes = layout.ChunkSize
				cfg.ChunkGrace = time.Minute
				if servertest.FounderID(cfg) == 4 {
					cfg.Listen = func(network, addr string) (net.Listener, error) {
						l, err := servertest.Network().Listen(network, addr)
						return slowListener{l, &slow}, err
					}
				}
			}
			withPlaced(t, 4, func(t *testing.T, w placedFixture) {
				w.ClientConfig.HostID = host
				w.Runs = w.Dial("runs")
				value := servertest.RandomValue(2 * layout.ChunkSize)
				slow.Store(true)
				began := time.Now()
				for range 12 {
					w.Store("model.pt", value)
				}
				took := time.Since(began)
				slow.Store(false)
				require.Less(t, took, 24*time.Second, "each file on node 4 takes 8 seconds of virtual time")
				w.RequireValue("model.pt", value)
			}, throttle)
		})
	}
}

func TestSaveOutlastsItsToken(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		tokens := &servertest.AuthCluster{Cluster: w.Cluster, Root: servertest.RootToken}
		for _, namespace := range []string{"runs", "default"} {
			current := tokens.CreateToken(0, namespace+":read,write")
			w.ClientConfig.TokenFile = servertest.SecretFile(t, current)
			replace := func(rights string) (old string) {
				old, current = current, tokens.CreateToken(0, namespace+":"+rights)
				require.NoError(t, os.WriteFile(w.ClientConfig.TokenFile, []byte(current), 0o600))
				require.NoError(t, os.Chtimes(w.ClientConfig.TokenFile, time.Time{}, time.Unix(int64(tokens.Created), 0)))
				return old
			}
			w.Runs = w.Dial(namespace)
			half := servertest.RandomValue(2*smallPiece + 1)
			saveDuring := func(event func()) error {
				file, err := w.Runs.Create(w.Ctx, []byte("model.pt"))
				require.NoError(t, err)
				defer file.Abort()
				_, err = file.Write(half)
				require.NoError(t, err)
				event()
				if _, err := file.Write(half); err != nil {
					return err
				}
				return file.Close()
			}

			require.NoError(t, saveDuring(func() {
				replace("read,write")
				time.Sleep(5 * time.Second) // The client renews its blob meanwhile.
			}))
			require.NoError(t, saveDuring(func() { tokens.RevokeToken(replace("read,write")) }))
			require.NoError(t, saveDuring(func() { tokens.RevokeToken(replace("read,write")) }))
			w.RequireValue("model.pt", slices.Concat(half, half))
			require.ErrorIs(t, saveDuring(func() { tokens.RevokeToken(replace("read")) }), kvd.ErrDenied)
		}
	})
}

func TestBlobBelongsToItsClient(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		g := servertest.StartAuth(t, 1, 1, func(c *server.Config) { c.Auth.AllowPlaintext = true })
		blobs := kvdv1.NewBlobsClient(g.Conns[0])
		mine := metadata.AppendToOutgoingContext(t.Context(), kvdv1.ClientSecretHeader, "mine")
		other := metadata.AppendToOutgoingContext(t.Context(), kvdv1.ClientSecretHeader, "other")
		begun, err := blobs.Begin(servertest.WithToken(mine, g.Root),
			&kvdv1.BeginBlobRequest{NamespaceId: 1, Key: []byte("k")})
		require.NoError(t, err)

		blob := &kvdv1.BlobRequest{NamespaceId: 1, Key: []byte("k"), Id: begun.GetId()}
		resp, err := blobs.Abort(servertest.WithToken(other, g.Root), blob)
		require.NoError(t, err)
		require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED, resp.GetOutcome())
		resp, err = blobs.Abort(servertest.WithToken(mine, g.CreateToken(0, "default:write")), blob)
		require.NoError(t, err)
		require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, resp.GetOutcome())
	})
}
