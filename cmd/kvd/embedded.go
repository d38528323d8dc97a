package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"google.golang.org/grpc/test/bufconn"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/app/mount"
	"github.com/kvd-io/kvd/internal/app/web"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server"
)

// embeddedOrigin is the name under which an embedded node knows its only origin.
const embeddedOrigin = "source"

// embeddedSettings configures the node that "kvd mount URL" runs in its own process.
type embeddedSettings struct {
	dir        string
	diskBytes  uint64
	memory     uint64
	httpListen string
	writable   bool
}

func (e *embeddedSettings) define(fs *pflag.FlagSet) {
	fs.BoolVar(&e.writable, "writable", false, "accept writes, upload them in the background, and wait for the uploads before exiting")
	fs.StringVar(&e.dir, "cache-dir", "", "directory that keeps the cache between mounts (default: one per URL in ~/.cache/kvd/mount, or with --writable in ~/.local/share/kvd/mount)")
	fs.Var(newBytes(&e.diskBytes, 0), "cache-size", "maximum size of the cache on disk (default: half of its volume)")
	fs.Var(newBytes(&e.memory, 0), "memory", "memory of the node (default: the cgroup limit, or a quarter of the host's memory)")
	fs.StringVar(&e.httpListen, "http-listen", "", "HTTP address for the status page and metrics (default: none)")
}

// An embeddedNode is a cluster of one node that only this process can reach. A port would let every
// user of the host read the origin with this user's credentials.
type embeddedNode struct {
	*server.Node
	client client.Config // connects to the namespace that caches the origin
	dir    string
	web    *web.Server // may be nil
}

// start runs a node that caches the origin at url. listed selects the namespace for revisions, which is
// separate so that a listing from an earlier mount cannot freeze a mount that follows the origin.
func (e *embeddedSettings) start(ctx context.Context, url string, point mount.Point, listed bool) (*embeddedNode, error) {
	s, err := e.nodeSettings(url)
	if err != nil {
		return nil, err
	}
	if point.Covers(s.DataDir) {
		return nil, usageError{fmt.Errorf("open the cache in %s: it is inside the mount point; choose another with --cache-dir", s.DataDir)}
	}
	log, err := s.logger()
	if err != nil {
		return nil, err
	}
	cfg, err := s.config(log)
	if err != nil {
		return nil, err
	}
	cfg.Stores, err = parseStores([]string{embeddedOrigin + "=" + url})
	if err != nil {
		return nil, err
	}
	pipes := bufconn.Listen(1 << 20)
	cfg.Listen = func(string, string) (net.Listener, error) { return pipes, nil }
	cfg.Dial = func(ctx context.Context, _ string) (net.Conn, error) { return pipes.DialContext(ctx) }
	heapLimit := cfg.Memory.LimitHeap()
	node, err := startWhenUnlocked(ctx, cfg)
	if errors.Is(err, server.ErrLocked) {
		return nil, fmt.Errorf("open the cache in %s: %w; an earlier mount may still be uploading, and concurrent mounts each need their own --cache-dir", cfg.DataDir, server.ErrLocked)
	}
	if err != nil {
		return nil, fmt.Errorf("open the cache in %s: %w", cfg.DataDir, err)
	}
	memory.WatchHeap(ctx, heapLimit, node.ShedLoad)

	n := &embeddedNode{Node: node, dir: cfg.DataDir, client: client.Config{Endpoints: []string{node.Address()}, Dialer: cfg.Dial, Namespace: "live"}}
	if listed {
		n.client.Namespace = "snapshots"
	}
	if e.writable {
		n.client.Namespace = "writable"
	}
	err = n.createNamespace(ctx, url, e.writable)
	if err == nil {
		n.web, err = s.serveHTTP(cfg)
	}
	if err != nil {
		return nil, errors.Join(err, n.stop(s.stopTimeout))
	}
	if n.web != nil {
		n.web.SetNode(node)
		node.RecordActivity()
	}
	return n, nil
}

// startWhenUnlocked gives an earlier mount time to stop its node, which umount does not wait for.
func startWhenUnlocked(ctx context.Context, cfg server.Config) (*server.Node, error) {
	deadline := time.Now().Add(5 * time.Second)
	for {
		node, err := server.Start(ctx, cfg)
		if !errors.Is(err, server.ErrLocked) || time.Now().After(deadline) || !syncutil.Sleep(ctx, 100*time.Millisecond) {
			return node, err
		}
	}
}

// nodeSettings returns the defaults of "kvd start", adapted to a node that serves one process.
func (e *embeddedSettings) nodeSettings(url string) (*startSettings, error) {
	s := &startSettings{}
	s.define(pflag.NewFlagSet("", pflag.ContinueOnError))
	s.DataDir = e.dir
	if s.DataDir == "" {
		dir, err := e.defaultDir(url)
		if err != nil {
			return nil, fmt.Errorf("create the cache directory: %w; choose one with --cache-dir", err)
		}
		s.DataDir = dir
	}
	if err := os.MkdirAll(s.DataDir, 0o700); err != nil {
		return nil, fmt.Errorf("create the cache directory: %w; choose another with --cache-dir", err)
	}
	s.AdvertiseAddr = s.ListenAddr // only a name, since nothing listens there
	s.Shards = 1
	s.Replication = 1
	s.DiskCacheBytes = e.diskBytes
	s.sizes.Total = e.memory
	s.httpListen = e.httpListen
	s.transports = []string{"shm"}
	s.logLevel = "warn"
	return s, nil
}

// defaultDir returns the node's directory for url. That of a writable mount holds the only copy of
// what has not been uploaded, so it must not be where users and tools delete files to free space.
func (e *embeddedSettings) defaultDir(url string) (string, error) {
	userDir := os.UserCacheDir
	if e.writable {
		userDir = dataHome
	}
	home, err := userDir()
	if err != nil {
		return "", err
	}
	sum := sha256.Sum256([]byte(url))
	return filepath.Join(home, "kvd", "mount", fmt.Sprintf("%x", sum[:8])), nil
}

func (n *embeddedNode) createNamespace(ctx context.Context, url string, writable bool) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	a, err := admin.Dial(n.client)
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	_, err = a.CreateNamespace(ctx, admin.NamespaceSpec{Name: n.client.Namespace, Origin: embeddedOrigin, Writable: writable})
	if err == nil || errors.Is(err, client.ErrAlreadyExists) {
		return nil
	}
	// The user named only the URL. The namespace, the node and its address would mislead.
	if _, cause, ok := strings.Cut(err.Error(), "origin "+embeddedOrigin+": "); ok {
		location, _, _ := strings.Cut(url, "?")
		verb := "read"
		if writable {
			verb = "write to"
		}
		return fmt.Errorf("%s the origin %s: %s", verb, location, cause)
	}
	return err
}

// flush waits for the origin to have what this mount or an earlier one has written. Call it after the
// mount has committed its last file.
func (n *embeddedNode) flush(running context.Context) error {
	if err := flushCluster(running, n.client, os.Stderr); err != nil {
		return fmt.Errorf("%w\nThe data is kept in %s. To continue the upload, mount the same URL with that --cache-dir", err, n.dir)
	}
	return nil
}

func (n *embeddedNode) stop(timeout time.Duration) error {
	if n.web != nil {
		_ = n.web.Close()
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return n.Stop(ctx)
}
