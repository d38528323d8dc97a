package checkpoint_test

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/faultfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// withDrives is like withPlaced, with a drive for the pieces of each node that can fail.
func withDrives(t *testing.T, nodes int, f func(*testing.T, placedFixture, []*faultfs.FS)) {
	drives := make([]*faultfs.FS, nodes)
	withPlaced(t, nodes, func(t *testing.T, w placedFixture) {
		defer setFault(faultfs.None, drives...)
		f(t, w, drives)
	}, func(cfg *server.Config) {
		drive := faultfs.New(cfg.FS, "/pieces")
		drives[servertest.FounderID(cfg)-1] = drive
		cfg.FS = drive
	})
}

func setFault(fault faultfs.Fault, drives ...*faultfs.FS) {
	for _, d := range drives {
		d.Set(fault)
	}
}

// dialFrom returns a client on the host of the node at index i.
func (w placedFixture) dialFrom(i int) *core.Client {
	w.ClientConfig.HostID = w.Configs[i].HostID
	w.ClientConfig.Endpoints = []string{w.Configs[i].ListenAddr}
	return w.Dial("runs")
}

// readFrom checks a value through a new client on the host of the node at index i.
func (w placedFixture) readFrom(i int, key string, want []byte) kvd.ChunkStats {
	cl := w.dialFrom(i)
	got, err := cl.Get(w.Ctx, []byte(key))
	require.NoError(w.T, err)
	require.True(w.T, slices.Equal(want, got.Data), "%s has other contents", key)
	return cl.Stats().Chunks
}

// saveWith writes a value from the first node's host, and calls interrupt in the middle of a piece.
func (w placedFixture) saveWith(key string, value []byte, interrupt func()) error {
	writer, err := w.dialFrom(0).Create(w.Ctx, []byte(key))
	require.NoError(w.T, err)
	defer writer.Abort()
	_, err = writer.Write(value[:len(value)/2])
	require.NoError(w.T, err)
	time.Sleep(time.Second)
	interrupt()
	_, _ = writer.Write(value[len(value)/2:]) // Close returns the error too
	return writer.Close()
}

// awaitNoGarbage waits until the running nodes have only the files of the pieces, and no reservations.
func (w placedFixture) awaitNoGarbage() {
	servertest.Within(w.T, 3*time.Minute, "unused copies to be deleted", func() bool {
		wanted := 0
		for _, p := range w.records() {
			wanted += len(p.GetCopies())
		}
		for i, n := range w.Nodes {
			if n != nil && n.Drives.Store().Reserved() > 0 {
				return false
			}
			wanted -= len(w.copyFiles(i))
		}
		return wanted == 0
	})
}

func TestRemoteWriterUsesSeveralConnections(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		var dials atomic.Int32
		w.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
			dials.Add(1)
			return servertest.Dial(ctx, addr)
		}
		cl := w.Dial("runs")
		dialsToPut := func(key string, chunks int) int32 {
			before := dials.Load()
			value := servertest.RandomValue(chunks * layout.ChunkSize)
			_, err := cl.Put(w.Ctx, []byte(key), value)
			require.NoError(t, err)
			opened := dials.Load() - before
			w.readFrom(0, key, value)
			return opened
		}
		require.Zero(t, dialsToPut("small", layout.RunChunks-1))
		require.Positive(t, dialsToPut("large", layout.RunChunks+1))
	}, func(cfg *server.Config) { cfg.MaxInlineBytes = layout.ChunkSize })
}

func longPieces(cfg *server.Config) { cfg.PieceChunks = 12 }

func TestSavesAvoidABadDrive(t *testing.T) {
	testutil.Slow(t)
	withDrives(t, 3, func(t *testing.T, w placedFixture, drives []*faultfs.FS) {
		faults := []faultfs.Fault{faultfs.Full, faultfs.Slow, faultfs.Hung, faultfs.Broken, faultfs.Unsyncing}
		for i, fault := range faults {
			bad := drives[i%2] // of the first holder, or of its partner
			key := string(fault)
			value := servertest.RandomValue(4*smallPiece + 1)
			require.NoError(t, w.saveWith(key, value, func() { bad.Set(fault) }), fault)
			w.readFrom(0, key, value)
			w.readFrom(2, key, value)
			bad.Set(faultfs.None)
			time.Sleep(15 * time.Second) // until the node gets new pieces again
		}
		w.awaitHolders(time.Minute, "two copies", func(nodes []uint64) bool { return len(nodes) >= 2 })
		w.awaitNoGarbage()
	})
}

func TestSaveFailsClearlyWithoutDrives(t *testing.T) {
	withDrives(t, 3, func(t *testing.T, w placedFixture, drives []*faultfs.FS) {
		value := servertest.RandomValue(4 * smallPiece)
		err := w.saveWith("k", value, func() { setFault(faultfs.Full, drives[1:]...) })
		require.ErrorIs(t, err, kvd.ErrReadOnly)
		require.ErrorContains(t, err, "free disk space")
		_, err = w.Runs.Stat(w.Ctx, []byte("k"))
		require.ErrorIs(t, err, kvd.ErrNotFound)
		w.awaitNoGarbage()
		require.Empty(t, w.records())

		setFault(faultfs.None, drives...)
		w.writeFrom(0, "k", value)
		w.readFrom(1, "k", value)
	})
}

func TestHolderDiesInMidPiece(t *testing.T) {
	for victim := range 2 {
		withPlaced(t, 3, func(t *testing.T, w placedFixture) {
			value := servertest.RandomValue(18 * smallChunk)
			require.NoError(t, w.saveWith("k", value, func() { w.StopNode(victim) }))
			require.EqualValues(t, 8*smallChunk, w.records()[0].GetSize(), "the piece ends at the last confirmed chunk")
			w.readFrom(2, "k", value)
			require.NoError(t, w.StartNode(victim))
			w.awaitNoGarbage()
		}, longPieces)
	}
}

func TestDeadWriterLeavesNothing(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		cl := w.dialFrom(0)
		writer, err := cl.Create(w.Ctx, []byte("k"))
		require.NoError(t, err)
		_, err = writer.Write(servertest.RandomValue(20 * smallChunk))
		require.NoError(t, err)
		time.Sleep(time.Second)
		require.NotEmpty(t, w.copyFiles(0))
		require.NotZero(t, w.Nodes[0].Drives.Store().Reserved())
		require.NoError(t, cl.Close())
		servertest.Within(t, time.Minute, "the blob to expire", func() bool { return len(w.records()) == 0 })
		w.awaitNoGarbage()
		require.ErrorIs(t, writer.Close(), kvd.ErrClosed)
	}, longPieces)
}

func TestRestoreReadsTheHostsCopies(t *testing.T) {
	testutil.Slow(t)
	withPlaced(t, 4, func(t *testing.T, w placedFixture) {
		const chunks = 2*layout.PieceChunks + 1 // so that there are several owners
		value := servertest.RandomValue(chunks * smallChunk)
		w.writeFrom(1, "k", value)
		w.Stop()
		for _, err := range w.StartNodes(0, 1, 2, 3) {
			require.NoError(t, err)
		}
		require.Equal(t, kvd.ChunkStats{Disk: chunks}, w.readFrom(1, "k", value))
		require.Equal(t, kvd.ChunkStats{Disk: chunks}, w.readFrom(3, "k", value), "the partner's host")
		for _, n := range w.Nodes {
			require.Zero(t, servertest.Metric(t, n, "kvd_cache_peer_bytes_total", ""))
		}
		// What is read again stays in memory.
		w.readFrom(1, "k", value)
		require.Equal(t, kvd.ChunkStats{Memory: chunks}, w.readFrom(1, "k", value))

		w.StopNode(1)
		w.readFrom(0, "k", value)
	}, func(cfg *server.Config) { cfg.PieceChunks = layout.PieceChunks })
}

// Each copy has another damaged chunk, so repair must combine them.
func TestDamagedCopiesYieldAnIntactOne(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(smallPiece)
		w.writeFrom(0, "k", value)
		var damaged []string
		for i := range 2 {
			path := w.copyFiles(i)[0]
			data, err := os.ReadFile(path)
			require.NoError(t, err)
			data[5000+i*len(data)/2] ^= 1
			require.NoError(t, os.WriteFile(path, data, 0o600))
			damaged = append(damaged, path)
		}
		w.readFrom(0, "k", value)
		w.readFrom(1, "k", value)
		servertest.Within(t, 2*time.Minute, "both copies to be replaced", func() bool {
			files := slices.Concat(w.copyFiles(0), w.copyFiles(1))
			return !slices.Contains(files, damaged[0]) && !slices.Contains(files, damaged[1])
		})
		w.Refusal.Store(nil)
		w.Flush()
		requireOrigin(w.WritableFixture, map[string][]byte{"k": value})
	})
}

func TestVerifyFindsADamagedCopy(t *testing.T) {
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		w.writeFrom(0, "k", servertest.RandomValue(smallPiece))
		path := w.copyFiles(0)[0]
		data, err := os.ReadFile(path)
		require.NoError(t, err)
		data[5000] ^= 1
		require.NoError(t, os.WriteFile(path, data, 0o600))

		verification, err := w.Admin.Verify(w.Ctx)
		require.NoError(t, err)
		require.NotEmpty(t, verification.Findings)
		require.Contains(t, fmt.Sprint(verification.Findings), "damaged copies of pieces: 1")
		servertest.Within(t, 2*time.Minute, "the copy to be replaced", func() bool {
			return !slices.Contains(w.copyFiles(0), path)
		})
	})
}

// A secretRecorder is a stats.Handler that remembers the secret of the latest client to open a piece.
type secretRecorder struct{ secret atomic.Value }

func (r *secretRecorder) TagRPC(ctx context.Context, info *stats.RPCTagInfo) context.Context {
	if info.FullMethodName == kvdv1.Pieces_Open_FullMethodName {
		r.secret.Store(metadata.ValueFromIncomingContext(ctx, kvdv1.ClientSecretHeader)[0])
	}
	return ctx
}

func (*secretRecorder) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*secretRecorder) HandleRPC(context.Context, stats.RPCStats)                         {}
func (*secretRecorder) HandleConn(context.Context, stats.ConnStats)                       {}

func TestOnlyTheWriterAddsChunks(t *testing.T) {
	var recorder secretRecorder
	withPlaced(t, 3, func(t *testing.T, w placedFixture) {
		writer, err := w.dialFrom(0).Create(w.Ctx, []byte("k"))
		require.NoError(t, err)
		value := servertest.RandomValue(5 * smallChunk)
		_, err = writer.Write(value)
		require.NoError(t, err)
		time.Sleep(time.Second)
		p := w.records()[0]
		caller := w.Ctx
		send := func(token string, holder int, change func(*kvdv1.WriteChunksRequest)) error {
			c := p.GetCopies()[holder]
			req := &kvdv1.WriteChunksRequest{Data: make([]byte, smallChunk)}
			req.Batch = &kvdv1.ChunkBatch{
				NamespaceId: p.GetNamespaceId(),
				CopyId:      c.GetId(),
				Size:        smallChunk,
				Checksums:   []uint64{layout.ValueSum(req.Data)},
			}
			change(req)
			_, err := kvdv1.NewHolderClient(w.Conns[c.GetNodeId()-1]).Write(servertest.WithToken(caller, token), req)
			return err
		}
		at := func(index int64) func(*kvdv1.WriteChunksRequest) {
			return func(req *kvdv1.WriteChunksRequest) { req.Batch.FirstChunk = index }
		}
		g := &servertest.AuthCluster{Cluster: w.Cluster, Root: servertest.RootToken}
		for _, grant := range []string{"runs:read,write", "runs:read", "data:read,write"} {
			servertest.RequireReason(t, send(g.CreateToken(0, grant), 0, at(4)), kvdv1.ErrorDetail_REASON_DENIED, grant)
		}
		servertest.RequireReason(t, send(servertest.RootToken, 0, at(4)), kvdv1.ErrorDetail_REASON_DENIED,
			"another client of the token")
		caller = metadata.AppendToOutgoingContext(w.Ctx, kvdv1.ClientSecretHeader, recorder.secret.Load().(string))
		servertest.RequireReason(t, send(servertest.RootToken, 1, at(4)), kvdv1.ErrorDetail_REASON_DENIED,
			"the second holder")
		for i, change := range []func(*kvdv1.WriteChunksRequest){
			at(0), at(-1), at(12), at(1 << 62),
			func(req *kvdv1.WriteChunksRequest) { req.Data = nil },
			func(req *kvdv1.WriteChunksRequest) { req.Batch.Size = 1 << 31 },
			func(req *kvdv1.WriteChunksRequest) { req.Batch.Checksums = nil },
		} {
			servertest.RequireReason(t, send(servertest.RootToken, 0, change), kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, i)
		}
		wrongSum := func(req *kvdv1.WriteChunksRequest) { req.Batch.Checksums[0]++ }
		servertest.RequireReason(t, send(servertest.RootToken, 0, wrongSum), kvdv1.ErrorDetail_REASON_CORRUPT)
		_, err = kvdv1.NewHolderClient(w.Conns[1]).Forward(servertest.WithToken(w.Ctx, servertest.RootToken),
			&kvdv1.ForwardChunksRequest{})
		require.Error(t, err)

		require.NoError(t, writer.Close())
		w.readFrom(1, "k", value)
	}, longPieces, func(cfg *server.Config) { cfg.RPCStats = &recorder })
}

// Each buffer has room for one batch, which both partners fill at the same time.
func TestPartnersWithFullBuffers(t *testing.T) {
	withPlaced(t, 2, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(8 * smallPiece)
		var writers sync.WaitGroup
		for i := range 6 {
			cl := w.dialFrom(i % 2)
			writers.Go(func() {
				_, err := cl.Put(w.Ctx, fmt.Append(nil, i), value)
				assert.NoError(t, err)
			})
		}
		began := time.Now()
		writers.Wait()
		require.Less(t, time.Since(began), time.Second, "virtual time passes only while all goroutines wait")
	}, func(cfg *server.Config) { cfg.WriteBufferBytes = 1 })
}

func TestWriteDirs(t *testing.T) {
	dirs := []string{filepath.Join(t.TempDir(), "a"), filepath.Join(t.TempDir(), "b")}
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(4 * smallPiece)
		w.writeFrom(0, "k", value)
		require.Empty(t, w.copyFiles(0))
		for _, d := range w.Nodes[0].Drives.Store().Drives() {
			require.NotZero(t, d.Copies, d.Dir)
		}

		other := servertest.NodeConfig(t, 1, 1)
		other.WriteDirs = dirs[1:]
		_, err := server.Start(context.Background(), other)
		require.ErrorIs(t, err, server.ErrConfig)

		w.StopNode(0)
		slices.Reverse(w.Configs[0].WriteDirs)
		require.NoError(t, w.StartNode(0))
		w.readFrom(0, "k", value)
	}, func(cfg *server.Config) { cfg.WriteDirs = slices.Clone(dirs) })
}

// receivedOver returns the transports over which a node has received the chunks of pieces.
func receivedOver(t *testing.T, n *servertest.Node) string {
	families, err := n.Metrics.Gather()
	require.NoError(t, err)
	var transports []string
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if f.GetName() == "kvd_piece_received_bytes_total" {
				transports = append(transports, m.GetLabel()[1].GetValue())
			}
		}
	}
	return strings.Join(transports, ",")
}

func TestSaveAvoidsGRPC(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	ca := testutil.NewCA(t, "nodes")
	rootFile := servertest.SecretFile(t, servertest.TokenOf(meta.RootTokenID, "root"))
	c := &servertest.CacheFixture{Ctx: t.Context(), Dir: t.TempDir()}
	local := &shm.Provider{SocketDir: t.TempDir()}
	c.Cluster = servertest.Start(t, 2, 1, func(cfg *server.Config) {
		cfg.ArenaBytes = 256 << 20
		cfg.TLS = servertest.TLSFiles(t, ca, t.TempDir(), "127.0.0.1")
		cfg.TLS.ClientCAFile = cfg.TLS.PeerCAFile
		cfg.Auth = server.AuthConfig{Mode: server.AuthTokens, RootTokenFile: rootFile}
		cfg.Stores = []origin.Store{servertest.FilesStore(c.Dir)}
		secure, err := server.LoadTLS(cfg.TLS, slog.New(slog.DiscardHandler))
		require.NoError(t, err)
		cfg.Providers = []rdma.Provider{&tcp.Provider{ServerTLS: secure.ServerConfig()}}
		if servertest.FounderID(cfg) == 1 {
			cfg.HostID = shm.HostID()
			cfg.Providers = append(cfg.Providers, local)
		}
	})
	c.ClientConfig = core.Config{Config: kvd.Config{
		Endpoints: []string{c.Nodes[1].Address()},
		TLS:       ca.Client(ca, time.Now().Add(time.Hour), "client.example"),
		TokenFile: rootFile,
	}}
	var err error
	c.Admin, err = admin.Dial(c.ClientConfig.Config)
	require.NoError(t, err)
	defer c.Admin.Close()
	spec := admin.NamespaceSpec{Name: "runs", Origin: "s3://files", Writable: true, RequireTLS: true}
	_, err = c.Admin.CreateNamespace(c.Ctx, spec)
	require.NoError(t, err)

	value := servertest.RandomValue(9<<20 + 1)
	_, err = c.Dial("runs").Put(c.Ctx, []byte("k"), value)
	require.NoError(t, err)
	require.Equal(t, "shm", receivedOver(t, c.Nodes[0]))
	require.Equal(t, "tcp", receivedOver(t, c.Nodes[1]))

	got, err := c.Dial("runs").Get(c.Ctx, []byte("k"))
	require.NoError(t, err)
	require.True(t, slices.Equal(value, got.Data))
	for _, n := range c.Nodes {
		require.Zero(t, servertest.Metric(t, n, "kvd_read_bytes_total", "", "", "grpc"))
		require.Zero(t, servertest.Metric(t, n, "kvd_cache_peer_bytes_total", ""))
	}

	// A writer without a node on its host needs gRPC, but only for the first copy.
	c.ClientConfig.HostID = "a host without a node"
	remote := c.Dial("runs")
	_, err = remote.Put(c.Ctx, []byte("remote"), value)
	require.NoError(t, err)
	require.Contains(t, []string{"grpc,shm and tcp", "shm,tcp and grpc,tcp"},
		receivedOver(t, c.Nodes[0])+" and "+receivedOver(t, c.Nodes[1]))
	got, err = remote.Get(c.Ctx, []byte("remote"))
	require.NoError(t, err)
	require.True(t, slices.Equal(value, got.Data))
}
