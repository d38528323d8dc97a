package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/app/mount"
	"github.com/kvd-io/kvd/app/mount/control"
	"github.com/kvd-io/kvd/app/web"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/storage/origin"
	"github.com/kvd-io/kvd/storage/origin/cloud"
)

// embeddedNotice is how a mount tells its user that it has an embedded node.
const embeddedNotice = "using an embedded node instead of a cluster"

// An embedded node has a namespace for each kind of mount. The writable ones differ in what a program
// was told: a change that waits in the first has been acknowledged, and one in the second has not.
const (
	writeBackNamespace    = "write-back"
	writeThroughNamespace = "write-through"
	readOnlyNamespace     = "read-only"
)

// embeddedSettings configures the node that "kvd mount" or "kvd agent" runs for a URL, if there is no cluster.
type embeddedSettings struct {
	dir        string
	diskBytes  uint64
	memory     uint64
	httpListen string
	writable   bool
	writeBack  bool
	// shared means that other users read through the node, so its directory's links must not leave it.
	shared bool
}

func (e *embeddedSettings) define(fs *pflag.FlagSet) {
	fs.BoolVar(&e.writable, "writable", false,
		"accept writes; without a cluster, closing a file waits until the origin has it")
	fs.BoolVar(&e.writeBack, "write-back", false, "like --writable, but upload in the background; for jobs on one host")
	fs.StringVar(&e.dir, "cache-dir", "",
		"use an embedded node even if there is a cluster, and keep its cache here (default: "+
			"one per location in ~/.cache/kvd/mount, or with --writable in ~/.local/share/kvd/mount)")
	fs.Var(newBytes(&e.diskBytes, 0), "cache-size", "maximum size of the cache on disk (default: half of its volume)")
	fs.Var(newBytes(&e.memory, 0), "memory",
		"memory of the node (default: the cgroup limit, or a quarter of the host's memory)")
	fs.StringVar(&e.httpListen, "http-listen", "", "HTTP address for the status page and metrics (default: none)")
}

func (e *embeddedSettings) acceptsWrites() bool { return e.writable || e.writeBack }

func (e *embeddedSettings) namespace() string {
	switch {
	case e.writeBack:
		return writeBackNamespace
	case e.writable:
		return writeThroughNamespace
	}
	return readOnlyNamespace
}

// An embeddedNode is a cluster of one node that only this user can reach. Its clients follow the origin.
type embeddedNode struct {
	*server.Node
	client  client.Config // connects to the namespace that caches the origin
	address control.Address
	dir     string
	out     io.Writer   // for messages, whose remedies it addresses to the mount
	web     *web.Server // may be nil

	note     uploadNote
	noteLock *os.File // nil unless the mount writes back
}

// startForMount is like start, and adapts the configuration of a mount to the node.
func (e *embeddedSettings) startForMount(
	ctx context.Context, url string, point mount.Point, fs *mount.Config,
) (*embeddedNode, error) {
	s, err := e.nodeSettings(url) // which creates the directory, as Covers requires
	if err != nil {
		return nil, err
	}
	if point.Covers(s.DataDir) {
		return nil, usageError{
			fmt.Errorf("open the cache in %s: it is inside the mount point; choose another with --cache-dir", s.DataDir),
		}
	}
	// The kernel caches what the client has cached, so each gets half of the time.
	ttl := cmp.Or(fs.TTL, mount.DefaultTTL(e.acceptsWrites()))
	ttl = max(ttl/2, time.Nanosecond)
	e.shared = fs.AllowOther
	n, err := e.start(ctx, url, ttl, control.Readdressing(os.Stderr, point.String()))
	if err != nil {
		return nil, err
	}
	fs.TTL = ttl
	fs.WriteThrough = e.namespace() == writeThroughNamespace
	fs.Control = &n.address
	fs.Logger = n.logger(slog.LevelInfo)
	fs.Logger.Info(embeddedNotice, "cache_dir", n.dir, "mode", e.namespace())
	return n, nil
}

// start runs a node that caches the origin at url, and whose clients see its changes within the TTL. The node
// writes its messages to out.
func (e *embeddedSettings) start(
	ctx context.Context, url string, ttl time.Duration, out io.Writer,
) (*embeddedNode, error) {
	s, err := e.nodeSettings(url)
	if err != nil {
		return nil, err
	}
	n := &embeddedNode{
		dir:  s.DataDir,
		out:  out,
		note: uploadNote{location: locationOf(url), URL: url},
	}
	if earlier, left := readNote(n.dir); left && earlier.Path != n.note.Path {
		return nil, fmt.Errorf(
			"open the cache in %s: it may hold uploads for %s; choose another --cache-dir, or first run %s",
			n.dir, earlier.Path, earlier.remedy(n.dir))
	}
	cfg, err := s.config(slog.New(unaudited{n.logger(slog.LevelWarn).Handler()}))
	if err != nil {
		return nil, err
	}
	cfg.Stores, err = embeddedStores(url)
	if err != nil {
		return nil, err
	}
	if !e.shared {
		unconfine(cfg.Stores)
	}
	cfg.OriginTTL = ttl
	cfg.WriteThroughNamespace = writeThroughNamespace

	// Each attempt to start closes its listener, so each needs a new one.
	address := control.Address{Namespace: e.namespace()}
	cfg.Listen = func(string, string) (net.Listener, error) {
		l, err := control.Listen()
		if err == nil {
			address.Socket = l.Addr().String()
		}
		return l, err
	}
	cfg.Dial = func(ctx context.Context, name string) (net.Conn, error) { return address.Dial(ctx, name) }
	heapLimit := cfg.Memory.LimitHeap()
	n.Node, err = startWhenUnlocked(ctx, cfg)
	if errors.Is(err, server.ErrLocked) {
		return nil, lockedError(cfg.DataDir)
	}
	if err != nil {
		return nil, fmt.Errorf("open the cache in %s: %w", cfg.DataDir, err)
	}

	n.client = client.Config{Endpoints: []string{n.Address()}, Dialer: address.Dial, Namespace: address.Namespace}
	err = n.createNamespace(ctx, cfg.Stores[0].URL, e.acceptsWrites())
	if err == nil && e.acceptsWrites() {
		err = n.takeOver(ctx, e.writeBack)
	}
	if err == nil {
		n.web, err = s.serveHTTP(cfg)
	}
	if err != nil {
		return nil, errors.Join(err, n.stop(s.StopTimeout))
	}
	// This retains the node, so it must follow the steps that a restarted process may repeat.
	memory.WatchHeap(ctx, heapLimit, n.ShedLoad)
	if n.web != nil {
		n.web.SetNode(n.Node)
		n.RecordActivity()
	}
	n.address = address
	return n, nil
}

// embeddedStores returns the only store of an embedded node. Its errors omit the store's name, which the
// user has not chosen, and the URL, which could contain a secret.
func embeddedStores(url string) ([]origin.Store, error) {
	store, err := cloud.NewStore(url)
	if err != nil {
		return nil, usageError{fmt.Errorf("open the origin: %w", err)}
	}
	return []origin.Store{store}, nil
}

// lockedError explains that another mount's node is running in dir.
func lockedError(dir string) error {
	cause := "another mount is using it"
	if _, err := os.Stat(filepath.Join(dir, noteName)); err == nil {
		cause += ", or is still uploading"
	}
	return fmt.Errorf("open the cache in %s: %w: %s; give this mount its own with --cache-dir DIRECTORY",
		dir, server.ErrLocked, cause)
}

func (n *embeddedNode) logger(level slog.Level) *slog.Logger {
	return slog.New(slog.NewTextHandler(n.out, &slog.HandlerOptions{Level: level, ReplaceAttr: plainErrors}))
}

// unaudited is a handler that applies its level to audit records too, which a node logs at any level. An embedded
// node's only administrator is its own process.
type unaudited struct{ slog.Handler }

func (h unaudited) Handle(ctx context.Context, r slog.Record) error {
	if !h.Enabled(ctx, r.Level) {
		return nil
	}
	return h.Handler.Handle(ctx, r)
}

func (h unaudited) WithAttrs(a []slog.Attr) slog.Handler { return unaudited{h.Handler.WithAttrs(a)} }
func (h unaudited) WithGroup(name string) slog.Handler   { return unaudited{h.Handler.WithGroup(name)} }

// takeOverTimeout limits the wait for a node that has just started to discard changes.
const takeOverTimeout = time.Minute

// takeOver prepares the node for writes. It discards the earlier changes that were never acknowledged, and
// finishes the others, which could overtake its own. Only a write-back mount can leave those to the background.
func (n *embeddedNode) takeOver(ctx context.Context, writeBack bool) error {
	log := n.logger(slog.LevelInfo)
	beginning, cancel := context.WithTimeout(ctx, takeOverTimeout)
	defer cancel()
	discarded, err := n.BeginWriteThrough(beginning)
	if err != nil {
		return fmt.Errorf("discard the unfinished writes of an earlier process: %w", err)
	}
	if discarded > 0 {
		log.Info("discarded the writes that an earlier process never acknowledged", "changes", discarded)
	}
	if !writeBack {
		return n.finishWriteBack(ctx)
	}
	n.noteLock, err = n.note.write(n.dir)
	if err != nil {
		return fmt.Errorf("open the cache in %s: %w", n.dir, err)
	}
	if err := publishDir(n.dir); err != nil {
		log.Warn("only mounts with the same --cache-dir will find unfinished uploads", "err", err)
	}
	return nil
}

// finishWriteBack uploads what a write-back mount has left, if any, and removes its note.
func (n *embeddedNode) finishWriteBack(ctx context.Context) error {
	cfg := n.client
	cfg.Namespace = writeBackNamespace
	c, err := client.Dial(ctx, cfg)
	if errors.Is(err, client.ErrUnknownNamespace) {
		return nil
	}
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	left, err := c.Backlog(ctx)
	if err != nil {
		return err
	}
	if left.Changes > 0 {
		if err := flushNamespace(ctx, cfg, left, n.out); err != nil {
			return fmt.Errorf("finish the uploads of an earlier mount: %w", n.explainLeftovers(err))
		}
	}
	return removeNote(n.dir)
}

// explainLeftovers adds a remedy to a failure to flush. Any kvctl command in it needs a running mount.
func (n *embeddedNode) explainLeftovers(err error) error {
	return fmt.Errorf("%s\nThe data is kept in %s. To continue the upload, or to use kvctl, run %s",
		control.Readdress(err.Error(), "DIRECTORY"), n.dir, n.note.remedy(n.dir))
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
	dir, err := e.dataDir(url)
	if err != nil {
		return nil, fmt.Errorf("create the cache directory: %w; choose one with --cache-dir", err)
	}
	s.DataDir = dir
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
	return s, nil
}

// dataDir returns the absolute path of the node's directory for url.
func (e *embeddedSettings) dataDir(url string) (string, error) {
	if e.dir != "" {
		return filepath.Abs(e.dir)
	}
	home := logHome
	if e.acceptsWrites() {
		home = writableHome
	}
	parent, err := home()
	l := locationOf(url)
	return filepath.Join(parent, fileName(l.Endpoint+" "+l.Path)), err
}

func (n *embeddedNode) createNamespace(ctx context.Context, url string, writable bool) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	a, err := admin.Dial(n.client)
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	_, err = a.CreateNamespace(ctx,
		admin.NamespaceSpec{Name: n.client.Namespace, Origin: url, Writable: writable})
	if err == nil || errors.Is(err, client.ErrAlreadyExists) {
		return nil
	}
	// The user named only the URL. The namespace, the node and its address would mislead.
	if _, cause, ok := strings.Cut(err.Error(), url+": "); ok {
		verb := "read"
		if writable {
			verb = "write to"
		}
		return fmt.Errorf("%s the origin %s: %s", verb, url, cause)
	}
	return err
}

// flush waits for the origin to have what this mount or an earlier one has acknowledged. Call it after
// the mount has committed its last file.
func (n *embeddedNode) flush(running context.Context) error {
	if n.noteLock == nil {
		return nil
	}
	if err := flushCluster(running, n.client, n.out); err != nil {
		return n.explainLeftovers(err)
	}
	return removeNote(n.dir)
}

func (n *embeddedNode) stop(timeout time.Duration) error {
	if n.web != nil {
		_ = n.web.Close()
	}
	if n.noteLock != nil {
		_ = n.noteLock.Close()
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return n.Stop(ctx)
}
