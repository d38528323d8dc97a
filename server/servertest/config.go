package servertest

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TickInterval is the Raft tick interval of test clusters. The interval is long enough that a
// real-time test can stall for 800 ms without causing an election.
const TickInterval = 80 * time.Millisecond

// NodeConfig returns the settings that all test nodes share, for the node at index i.
func NodeConfig(t testing.TB, i int, shards uint32) server.Config {
	cfg := server.Config{
		DataDir:          t.TempDir(),
		ListenAddr:       FreeAddrs(t, 1)[0],
		Shards:           shards,
		TickInterval:     TickInterval,
		ArenaBytes:       64 << 20,
		MinFreeDisk:      1,
		LogReserveBytes:  1,
		BootstrapTimeout: 20 * time.Second,
		Logger:           Logger(t).With("node", i+1),
	}
	if _, benchmark := t.(*testing.B); !benchmark {
		cfg.FS = noSyncFS{fsutil.Private}
	}
	if virtualNet != nil {
		cfg.Listen, cfg.Dial = virtualNet.Listen, virtualNet.Dial
	}
	return cfg
}

// FounderConfigs returns the configurations of the founding nodes of a cluster.
func FounderConfigs(t testing.TB, nodes int, shards uint32) []server.Config {
	cfgs, seeds := make([]server.Config, nodes), make([]string, nodes)
	for i := range cfgs {
		cfg := NodeConfig(t, i, shards)
		cfg.Join, cfg.BootstrapExpect = seeds, nodes
		cfgs[i], seeds[i] = cfg, cfg.ListenAddr
	}
	return cfgs
}

// FounderID returns the ID that a node configured by FounderConfigs will get.
func FounderID(cfg *server.Config) uint64 { return uint64(slices.Index(cfg.Join, cfg.ListenAddr) + 1) }

// Logger returns a logger that writes to the test's output with -v, and discards its records
// otherwise.
func Logger(t testing.TB) *slog.Logger {
	if testing.Verbose() {
		return slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelInfo}))
	}
	return slog.New(slog.DiscardHandler)
}

// EnableGossip makes a founding node gossip over loopback, which a virtual test cannot do.
func EnableGossip(c *server.Config) {
	// Avoid 127.0.0.1, where gossip could take the port of a stopped node that is about to restart.
	c.Gossip = server.GossipConfig{Listen: fmt.Sprintf("127.0.1.%d:0", FounderID(c)), Timing: gossip.Loopback()}
	c.Zone, c.Version = "zone", "test"
}

// TLSFiles writes a node's TLS files to dir and returns their configuration.
func TLSFiles(t testing.TB, a *testutil.CA, dir string, hosts ...string) server.TLSConfig {
	cert, key := a.Issue("node", time.Now().Add(time.Hour), hosts...)
	c := server.TLSConfig{
		CertFile: filepath.Join(dir, "cert.pem"), KeyFile: filepath.Join(dir, "key.pem"),
		PeerCAFile: filepath.Join(dir, "peers.pem"),
	}
	testutil.ReplaceFile(t, c.CertFile, cert)
	testutil.ReplaceFile(t, c.KeyFile, key)
	testutil.ReplaceFile(t, c.PeerCAFile, a.PEM)
	return c
}

// SecretFile writes content to a temporary file with mode 0600.
func SecretFile(t testing.TB, content string) string {
	file := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(file, []byte(content+"\n"), 0o600))
	return file
}

// noSyncFS skips file syncs and the zero-filling of log segments. Neither is observable unless the
// machine crashes, and a sync that stalls on a busy disk would trigger an election.
type noSyncFS struct{ vfs.FS }

func (fs noSyncFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if c == "kvd-wal-prepare" {
		return nil, vfs.ErrUnsupported
	}
	return noSync(fs.FS.Create(name, c))
}

func (fs noSyncFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return noSync(fs.FS.ReuseForWrite(from, to, c))
}

func (fs noSyncFS) OpenDir(name string) (vfs.File, error) { return noSync(fs.FS.OpenDir(name)) }

type noSyncFile struct{ vfs.File }

func (noSyncFile) Sync() error                { return nil }
func (noSyncFile) SyncData() error            { return nil }
func (noSyncFile) SyncTo(int64) (bool, error) { return true, nil }

func noSync(f vfs.File, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return noSyncFile{f}, nil
}
