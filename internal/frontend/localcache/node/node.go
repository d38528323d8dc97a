// Package node runs the local cache of a host that has no cluster. Package localcache describes it.
package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/server"
)

// chunksName is the subdirectory of a node's directory that has the cached bytes.
const chunksName = "chunks"

// dataDir returns the subdirectory of a node's directory that has its namespaces, listings and tags.
func dataDir(home *localcache.Dir) string { return home.Entry(localcache.DataName) }

const (
	// stopTimeout limits the shutdown of a node.
	stopTimeout = 15 * time.Second
	// checkInterval is the time between a node's checks of its directory.
	checkInterval = time.Second
	// maxSocketPath is the length of the longest path that is sure to fit in a socket's address.
	maxSocketPath = 100
)

// newConfig returns the settings of the node whose directory is home.
func newConfig(home *localcache.Dir, disk *diskShare, mem *memoryShare, log *slog.Logger) server.Config {
	shmSocket := filepath.Join(home.Path, "shm")
	if len(shmSocket) > maxSocketPath { // only clients in this PID namespace can use the shorter path
		shmSocket = fmt.Sprintf("/proc/%d%s", os.Getpid(), home.Entry("shm")[len("/proc/self"):])
	}
	cfg := baseConfig(home, mem.plan, log)
	cfg.DiskCacheDirs = []string{home.Entry(chunksName)}
	cfg.DiskCacheBytes = disk.budget
	cfg.DiskCacheLimit = disk.limit.Load
	cfg.EvictableRecordBytes = int64(disk.budget / recordShare)
	cfg.ArenaLimit = mem.arenaLimit
	cfg.Providers = []rdma.Provider{&shm.Provider{SocketPath: shmSocket}}
	return cfg
}

// baseConfig returns the settings that a node needs even if it serves no reads.
func baseConfig(home *localcache.Dir, plan memory.Budget, log *slog.Logger) server.Config {
	return server.Config{
		DataDir:     dataDir(home),
		Stores:      origin.RequesterStores(),
		Memory:      plan,
		Shards:      1,
		Replication: 1,
		// The defaults suit a server's disk. These let a node work within a small quota.
		MinFreeDisk:    32 << 20,
		LogRetainBytes: 16 << 20,

		ListenAddr:    localcache.Endpoint,
		AdvertiseAddr: localcache.Endpoint,
		Listen:        func(string, string) (net.Listener, error) { return home.Listen(localcache.NodeSocket) },
		Dial:          dialer(home),
		HostID:        shm.HostID(),
		Logger:        log,
	}
}

func dialer(home *localcache.Dir) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, _ string) (net.Conn, error) { return home.Dial(ctx, localcache.NodeSocket) }
}

// clientConfig connects to the node whose sockets are in home.
func clientConfig(home *localcache.Dir) core.Config {
	return core.Config{Config: kvd.Config{Endpoints: []string{localcache.Endpoint}, Dialer: dialer(home)}}
}

// start starts a node within local.StartTimeout.
func start(ctx context.Context, cfg server.Config) (*server.Node, error) {
	ctx, cancel := context.WithTimeout(ctx, localcache.StartTimeout)
	defer cancel()
	return server.Start(ctx, cfg)
}

// startDisposable is like start, but starts afresh if the data in dir is damaged or incomplete. Programs that
// clean scratch space delete some files and leave others. Data in another format is kept, because the environment
// that wrote it may need its tags.
func startDisposable(ctx context.Context, dir *localcache.Dir, cfg server.Config) (*server.Node, error) {
	n, err := start(ctx, cfg)
	if !isUnusable(err, cfg.DataDir) {
		return n, err
	}
	cfg.Logger.Warn("discarding a cache that cannot be read", "err", err)
	if err := discardData(dir); err != nil {
		return nil, err
	}
	return start(ctx, cfg)
}

// isUnusable reports whether the error of a node's start is evidence against the data in dataDir. A node is refused if
// it has quarantined its data, since it has no peer to rebuild that from.
func isUnusable(err error, dataDir string) bool {
	if isFull(err) || machine.IsShortage(err) || errors.Is(err, compat.ErrVersion) {
		return false
	}
	file, ok := errors.AsType[*os.PathError](err)
	if ok && strings.HasPrefix(file.Path, dataDir) && fsutil.IsDamage(file) {
		return true
	}
	return server.IsDamage(err) || server.IsIncompatible(err) || errors.Is(err, server.ErrRefused)
}

func discardData(dir *localcache.Dir) error {
	return errors.Join(os.RemoveAll(dir.Entry(chunksName)), os.RemoveAll(dataDir(dir)))
}

func stop(n *server.Node) error {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	return n.Stop(ctx)
}

// writeRecord replaces the record in dir durably.
func writeRecord(dir *localcache.Dir, r localcache.Record) error {
	data, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return fsutil.WriteFile(fsutil.Private, dir.Entry(localcache.RecordName), data)
}

// newLogger returns a logger for a node's warnings.
func newLogger(out io.Writer) *slog.Logger {
	options := &slog.HandlerOptions{Level: slog.LevelWarn, ReplaceAttr: logutil.PlainErrors}
	return slog.New(unaudited{slog.NewTextHandler(out, options)})
}

// unaudited is a handler that applies its level to audit records too, which a node logs at any level. A local node
// has only one user.
type unaudited struct{ slog.Handler }

func (h unaudited) Handle(ctx context.Context, r slog.Record) error {
	if !h.Enabled(ctx, r.Level) {
		return nil
	}
	return h.Handler.Handle(ctx, r)
}

func (h unaudited) WithAttrs(a []slog.Attr) slog.Handler { return unaudited{h.Handler.WithAttrs(a)} }
func (h unaudited) WithGroup(name string) slog.Handler   { return unaudited{h.Handler.WithGroup(name)} }
