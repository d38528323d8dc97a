package localcache

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"net"
	"path/filepath"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/invalidation"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin/cloud"
)

const (
	// Notice tells a user that a URL or a namespace of computed values is served by the local cache.
	Notice = "no cluster is configured; using the local cache"
	// Endpoint stands for the address of a node that has only a Unix socket.
	Endpoint = core.LocalEndpoint

	// StartTimeout limits the start of a node.
	StartTimeout = 20 * time.Second
	// answerTimeout limits the wait for a cache, which may have to stop and start first.
	answerTimeout = StartTimeout + 5*time.Second
	// credentialsTimeout limits the wait for a provider of credentials, which is then reloaded.
	credentialsTimeout = time.Minute
	// maxStarts limits the processes that one attempt to reach a cache starts, in case they crash.
	maxStarts = 3
)

var (
	errRefused = errors.New("the local cache now runs in another container")
	errDeleted = errors.New("the local cache has been deleted")
)

// Options configure [Open] and [OpenDirect].
type Options struct {
	// User names the caller in the cache's status.
	User string
	// Confined keeps symbolic links from leading out of a directory. Set it if other users see what is read.
	Confined bool
	// CheckWritable makes [DirectBackend.Dial] write a test object, so that a job fails before its first save.
	CheckWritable bool
	// SpoolDir takes the direct writes that exceed the memory budget. The default is [DefaultSpoolDir].
	SpoolDir string
	// RewriteSize is as in direct.Config. Only a caller that rewinds its writers needs it.
	RewriteSize int64
}

// A Handle is a process's registration with a cache, which it keeps running for one URL or one namespace of
// computed values. It is safe for concurrent use.
type Handle struct {
	namespace     string
	path          string // of the cache's directory
	request       Request
	credentials   cloud.CredentialSource
	invalidations *invalidation.Table
	lost          context.Context
	lose          context.CancelCauseFunc

	mu        sync.Mutex
	closed    bool
	dir       *Dir
	control   net.Conn
	clusterID string
}

// Configure returns cfg with the fields that select a cluster and a namespace set to the URL's.
func (h *Handle) Configure(cfg core.Config) core.Config {
	cfg.Endpoints = []string{Endpoint}
	cfg.Dialer = h.dial
	cfg.Namespace = h.namespace
	cfg.Requester = h.request.ID
	cfg.Invalidations = h.invalidations
	return cfg
}

// Dial returns a client of the URL, with the other settings in cfg.
func (h *Handle) Dial(ctx context.Context, cfg core.Config) (*core.Client, error) {
	c, err := core.Dial(ctx, h.Configure(cfg))
	if errors.Is(err, kvd.ErrOrigin) {
		return nil, originError{err}
	}
	return c, err
}

// Lost returns a context that ends once the Handle's clients cannot continue, because their node is gone for good.
// Opening the URL again gives a new one, without the old one's revisions and tags.
func (h *Handle) Lost() context.Context { return h.lost }

// Close releases the node. Close its clients first.
func (h *Handle) Close() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.closed = true
	h.disconnect()
}

// An originError is a node's refusal of an origin. Its message omits the node's address, which would mislead a user
// who has named only a URL.
type originError struct{ error }

func (e originError) Error() string { return core.Cause(e.error) }
func (e originError) Unwrap() error { return e.error }

// MayBeOutage reports whether a read through the local cache may have failed because the origin is down or stalls.
func MayBeOutage(err error) bool {
	return errors.Is(err, kvd.ErrOriginUnavailable) || errors.Is(err, context.DeadlineExceeded)
}

// Open returns a Handle for reading a URL through the local cache, which it starts if necessary. It does not contact
// the origin.
func Open(ctx context.Context, rawURL string, opts Options) (*Handle, error) {
	store, credentials, err := resolveStore(rawURL, opts.Confined)
	if err != nil {
		return nil, err
	}
	h := &Handle{namespace: withoutQuery(rawURL), credentials: credentials}
	if err := h.connect(ctx, store, opts); err != nil {
		return nil, err
	}
	h.invalidations, err = invalidation.Open(h.dir.Entry(invalidationsName), LocationOf(rawURL))
	if err != nil {
		h.Close()
		return nil, NewFailure(fmt.Errorf("use the local cache in %s: %w; %s", h.path, err, DirRemedy))
	}
	return h, nil
}

// connect registers a new Handle with the first cache that can serve a store.
func (h *Handle) connect(ctx context.Context, store Store, opts Options) error {
	root, err := Root()
	if err != nil {
		return NewFailure(err)
	}
	h.request = Request{Protocol: compat.Protocol, Store: &store, ID: rand.Text(), User: opts.User}
	h.lost, h.lose = context.WithCancelCause(context.Background())
	for path := range candidates(root, store) {
		h.path = path
		err = h.register(ctx)
		if !errors.Is(err, errRefused) {
			break
		}
	}
	if err != nil {
		return NewFailure(err)
	}
	return nil
}

// candidates yields the directories of the caches that may serve a store. The first does, unless the store needs a
// [View] and that cache is in use with another. The order is the same for all clients of a View, and has no end.
func candidates(root string, store Store) iter.Seq[string] {
	prefix := servicePrefix(store.Service) + generation + "-"
	return func(yield func(string) bool) {
		for _, path := range Entries(root, prefix) {
			record, _ := ReadRecord(path) // the cache decides
			usedBefore := store.View != View{} && store.View == record.View
			if usedBefore && OnThisHost(path) && !yield(path) {
				return
			}
		}
		for n := 1; ; n++ {
			if !yield(filepath.Join(root, fmt.Sprint(prefix, n, hostSuffix(root)))) {
				return
			}
		}
	}
}

// dial connects to the node. It registers first, because the process may be gone, or be a new one that lacks the
// store.
func (h *Handle) dial(ctx context.Context, _ string) (net.Conn, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return nil, net.ErrClosed
	}
	// A start can take longer than an attempt to connect, and a cache that its only user leaves would stop again.
	err := h.register(context.WithoutCancel(ctx))
	if errors.Is(err, errRefused) || errors.Is(err, errDeleted) || errors.Is(err, compat.ErrVersion) {
		h.lose(err)
	}
	if err != nil {
		return nil, err
	}
	return h.dir.Dial(ctx, NodeSocket)
}

// register makes this process a user of the cache, which it starts if necessary.
func (h *Handle) register(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	log := filepath.Join(h.path, logName)
	for starts := 0; starts < maxStarts; {
		answered, err := h.tryRegister(ctx)
		if answered {
			return err
		}
		started, err := startIfStopped(h.path)
		switch {
		case err != nil:
			return fmt.Errorf("start the local cache: %w", err)
		case started:
			starts++
			if answered, err := h.tryRegister(ctx); answered {
				return err
			}
		}
		if !syncutil.Sleep(ctx, pollInterval) {
			return fmt.Errorf("reach the local cache: %w; see %s, and kill the process kvd cache if it hangs", ctx.Err(), log)
		}
	}
	return fmt.Errorf("start the local cache: its process keeps ending; see %s, or run kvd clean to start afresh", log)
}

// tryRegister sends the request to a cache that is running. The error is valid only if that has answered.
func (h *Handle) tryRegister(ctx context.Context) (answered bool, err error) {
	dir, err := OpenDir(h.path)
	if err != nil {
		return false, err
	}
	conn, err := dir.Dial(ctx, controlSocket)
	if err != nil {
		return false, errors.Join(err, dir.Close())
	}
	control := newControlConn(conn)
	resp, err := control.exchange(ctx, h.request)
	answered = err == nil
	switch {
	case resp.Failure != nil:
		err = resp.Failure
	case resp.Refused:
		err = errRefused
	case answered && h.clusterID != "" && h.clusterID != resp.ClusterID:
		err = errDeleted
	}
	if err != nil {
		_ = control.Close()
		_ = dir.Close()
		return answered, err
	}
	go control.serveCredentials(h.credentials)
	h.disconnect()
	h.dir = dir
	h.control = control
	h.clusterID = resp.ClusterID
	h.request.Returning = true
	return true, nil
}

// startIfStopped starts the cache at path, unless a process holds its lock.
func startIfStopped(path string) (started bool, err error) {
	if _, err := createRoot(filepath.Dir(filepath.Dir(path))); err != nil {
		return false, fmt.Errorf("%w; %s", err, DirRemedy)
	}
	dir, err := LockDir(context.Background(), path, 0)
	if errors.Is(err, ErrLocked) || errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("%w; %s", err, DirRemedy)
	}
	defer func() { _ = dir.Close() }()
	return true, startCache(dir)
}

func (h *Handle) disconnect() {
	if h.control != nil {
		_ = h.control.Close()
		_ = h.dir.Close()
	}
}
