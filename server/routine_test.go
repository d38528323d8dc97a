package server

import (
	"net"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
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
			throttle := func(cfg *Config) {
				virtualNet.BufferBytes = 32 << 10
				cfg.MaxInlineBytes = layout.ChunkSize
				cfg.ChunkGrace = time.Minute
				if founderID(cfg) == 4 {
					cfg.Listen = func(network, addr string) (net.Listener, error) {
						l, err := virtualNet.Listen(network, addr)
						return slowListener{l, &slow}, err
					}
				}
			}
			withPlaced(t, 4, func(t *testing.T, w placedFixture) {
				w.cfg.HostID = host
				w.runs = w.dial("runs")
				value := randomValue(2 * layout.ChunkSize)
				slow.Store(true)
				began := time.Now()
				for range 12 {
					w.store("model.pt", value)
				}
				took := time.Since(began)
				slow.Store(false)
				require.Less(t, took, 24*time.Second, "each file on node 4 takes 8 seconds of virtual time")
				w.requireValue("model.pt", value)
			}, throttle)
		})
	}
}

func TestSaveOutlastsItsToken(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		tokens := &authCluster{testCluster: w.testCluster, root: writableRoot}
		for _, namespace := range []string{"runs", "default"} {
			current := tokens.token(0, namespace+":read,write")
			w.cfg.TokenFile = secretFile(t, current)
			replace := func(rights string) (old string) {
				old, current = current, tokens.token(0, namespace+":"+rights)
				require.NoError(t, os.WriteFile(w.cfg.TokenFile, []byte(current), 0o600))
				require.NoError(t, os.Chtimes(w.cfg.TokenFile, time.Time{}, time.Unix(int64(tokens.created), 0)))
				return old
			}
			w.runs = w.dial(namespace)
			half := randomValue(2*smallPiece + 1)
			saveDuring := func(event func()) error {
				file, err := w.runs.Create(w.ctx, []byte("model.pt"))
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
			require.NoError(t, saveDuring(func() { tokens.revoke(replace("read,write")) }))
			require.NoError(t, saveDuring(func() { tokens.revoke(replace("read,write")) }))
			w.requireValue("model.pt", slices.Concat(half, half))
			require.ErrorIs(t, saveDuring(func() { tokens.revoke(replace("read")) }), kvd.ErrDenied)
		}
	})
}

func TestBlobBelongsToItsClient(t *testing.T) {
	virtual(t, func(t *testing.T) {
		g := startAuthCluster(t, 1, 1, func(c *Config) { c.Auth.AllowPlaintext = true })
		blobs := kvdv1.NewBlobsClient(g.conns[0])
		mine := metadata.AppendToOutgoingContext(t.Context(), kvdv1.ClientSecretHeader, "mine")
		other := metadata.AppendToOutgoingContext(t.Context(), kvdv1.ClientSecretHeader, "other")
		begun, err := blobs.Begin(as(mine, g.root), &kvdv1.BeginBlobRequest{NamespaceId: 1, Key: []byte("k")})
		require.NoError(t, err)

		blob := &kvdv1.BlobRequest{NamespaceId: 1, Key: []byte("k"), Id: begun.GetId()}
		resp, err := blobs.Abort(as(other, g.root), blob)
		require.NoError(t, err)
		require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED, resp.GetOutcome())
		resp, err = blobs.Abort(as(mine, g.token(0, "default:write")), blob)
		require.NoError(t, err)
		require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, resp.GetOutcome())
	})
}
