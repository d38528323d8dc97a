package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"reflect"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin/cloud"
	"github.com/kvd-io/kvd/server"
)

const (
	// idleTimeout is how long a cache outlives its last user. It spares a script's commands a start each.
	idleTimeout = time.Minute
	// firstCallTimeout is how long a new process waits for the client that has started it.
	firstCallTimeout = 5 * time.Second
)

// A call is a client's connection to the control socket.
type call struct {
	conn      net.Conn
	request   localcache.Request
	arrived   time.Time
	responded chan struct{}
	// credentials delivers the client's answers. It is closed with the connection.
	credentials chan *cloud.Credentials
}

func (c *call) respond(resp localcache.Response) {
	_ = json.NewEncoder(c.conn).Encode(resp) // the client may be gone
	close(c.responded)
}

// askCredentials returns the client's credentials, or nil if it has none or is gone. Calls must not overlap.
func (c *call) askCredentials(req localcache.CredentialsRequest) *cloud.Credentials {
	<-c.responded
	if json.NewEncoder(c.conn).Encode(req) != nil {
		return nil
	}
	return <-c.credentials
}

// A cache is the state of the process "kvd cache". Only the goroutine of [ServeCache] uses it, so no user can arrive
// between the decision to exit and the act.
type cache struct {
	dir    *localcache.Dir
	log    *slog.Logger
	record localcache.Record // as it is on disk
	// empty means that the cache is known to have neither data nor users, as after a misspelled URL.
	empty bool
	// used means that the cache is older than this process, or has been seen to have objects or revisions.
	used bool

	history history // as it is on disk
	// lastTakeover is when the cache last began to look for the tags of other generations.
	lastTakeover time.Time
	// unreadable has the digests of the data directories whose tags this process has failed to take over, by path.
	unreadable map[string]string

	node   *server.Node
	admin  *admin.Client
	memory *memoryShare
	disk   *diskShare

	calls  chan *call // have sent their request
	hangUp chan *call // have been closed
	users  userSet
	// lastUse is when a user last left. It is zero until then.
	lastUse time.Time
}

// ServeCache runs the cache that package localcache has started this process for, until it is idle
// or ctx is done. The process must then exit.
func ServeCache(ctx context.Context, path string) error {
	dir, listener, err := localcache.Inherit(path)
	if err != nil {
		return err
	}
	closeInherited()
	c := &cache{
		dir:    dir,
		log:    newLogger(os.Stderr),
		calls:  make(chan *call),
		hangUp: make(chan *call),
		users:  userSet{byID: map[string]*user{}},

		unreadable: map[string]string{},
	}
	_, err = os.Stat(dataDir(dir))
	c.empty = errors.Is(err, fs.ErrNotExist) && localcache.CheckGeneration(path) == nil
	c.used = !c.empty
	go localcache.Serve(listener, c.receive)
	var first *call
	select {
	case first = <-c.calls:
	case <-time.After(firstCallTimeout):
		return c.removeIfEmpty()
	}
	if err := c.start(ctx); err != nil {
		err = fmt.Errorf("start the local cache: %w", err)
		_ = c.removeIfEmpty()
		// The other clients that are waiting each start a process, with their own settings.
		first.respond(localcache.Response{Failure: localcache.NewFailure(err)})
		return err
	}
	err = c.serve(ctx, first)
	if dir.Removed() {
		return nil // the node could not stop cleanly, and has nothing to save
	}
	_ = listener.Close()
	if err == nil {
		c.update(context.WithoutCancel(ctx))
	}
	_ = c.admin.Close()
	err = errors.Join(err, stop(c.node))
	c.keepTags()
	c.disk.balance()
	return errors.Join(err, dir.SetHeartbeat(false), c.removeIfEmpty())
}

// closeInherited closes the descriptors that a shell has left open in the program that started this process. Whoever
// waits for such a pipe or lock would otherwise wait for the cache.
func closeInherited() {
	entries, _ := os.ReadDir("/proc/self/fd")
	for _, entry := range entries {
		fd, _ := strconv.Atoi(entry.Name())
		flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0)
		if fd > unix.Stderr && err == nil && flags&unix.FD_CLOEXEC == 0 {
			_ = unix.Close(fd)
		}
	}
}

// receive passes a connection's request, and later its end, to the goroutine that owns the cache.
func (c *cache) receive(conn net.Conn) {
	received := &call{conn: conn, responded: make(chan struct{}), credentials: make(chan *cloud.Credentials, 1)}
	in := json.NewDecoder(conn)
	if in.Decode(&received.request) != nil {
		return
	}
	// A client starts whichever kvd it finds, so this comes before the node opens the directory.
	err := compat.CheckProtocol("this program", received.request.Protocol, "the local cache's kvd", compat.Protocol)
	if err != nil && received.request.Store != nil {
		received.respond(localcache.Response{Failure: localcache.NewFailure(err)})
		return
	}
	received.arrived = time.Now()
	c.calls <- received
	for {
		var answer *cloud.Credentials
		if in.Decode(&answer) != nil {
			break
		}
		received.credentials <- answer
	}
	close(received.credentials)
	c.hangUp <- received
}

// start starts the node.
func (c *cache) start(ctx context.Context) (err error) {
	if err := localcache.CheckGeneration(c.dir.Path); err != nil {
		return err
	}
	c.sendHeartbeat()
	c.record, _ = localcache.ReadRecord(c.dir.Entry("")) // the next update replaces one that cannot be read
	c.disk, err = newDiskShare(c.dir)
	if err != nil {
		return err
	}
	c.memory, err = newMemoryShare(c.dir, c.disk.budget)
	if err != nil {
		return err
	}
	cfg := newConfig(c.dir, c.disk, c.memory, c.log)
	cfg.Requesters = &c.users.requesters
	c.node, err = startDisposable(ctx, c.dir, cfg)
	if err != nil {
		return startError(c.dir.Path, err)
	}
	c.history, _ = readHistory(dataDir(c.dir)) // without one, a deleted tag returns at worst
	c.memory.enforce(ctx, c.node.ShedLoad)
	go c.disk.run(ctx)
	c.admin, err = admin.Dial(clientConfig(c.dir).Config)
	if err != nil {
		return err
	}
	// Until the node has replayed its log, it would take a cached URL for a new one, and check the origin.
	ctx, cancel := context.WithTimeout(ctx, localcache.StartTimeout)
	defer cancel()
	_, err = c.admin.Namespaces(ctx)
	return err
}

// startError adds a remedy to the error of a node's start. Cleaning deletes tags, so it is suggested only if the
// directory may be the cause.
func startError(dir string, err error) error {
	switch {
	case machine.IsShortage(err):
		return fmt.Errorf("%w; %s", err, machine.ShortageRemedy)
	case errors.Is(err, server.ErrConfig):
		return err // names its own remedy
	}
	return fmt.Errorf("%s: %w; run kvd clean to start afresh, or %s", dir, err, localcache.DirRemedy)
}

// serve answers calls until the cache should stop.
func (c *cache) serve(ctx context.Context, first *call) error {
	ticker := time.NewTicker(checkInterval)
	defer ticker.Stop()
	started := time.Now()
	stopping := c.answer(ctx, first)
	for !stopping {
		select {
		case received := <-c.calls:
			stopping = c.answer(ctx, received)
		case ended := <-c.hangUp:
			if c.users.hangUp(ended) {
				c.lastUse = time.Now()
				c.update(ctx)
			}
		case <-ticker.C:
			c.users.expire()
			c.sendHeartbeat()
			c.keepTags() // a process that is killed cannot do it at the end
			unused := time.Since(cmp.Or(c.lastUse, started))
			stopping = c.dir.Removed() || (c.users.idle() && unused > idleTimeout)
		case err := <-c.node.Fatal():
			return err
		case <-ctx.Done():
			return nil
		}
		stopping = stopping || c.empty
	}
	return nil
}

func (c *cache) sendHeartbeat() {
	_ = c.dir.SetHeartbeat(true) // another follows soon
	_ = c.dir.KeepWhileOpen()
}

// keepTags protects the data of a cache that has tags from cleaners, which may come while it is stopped.
func (c *cache) keepTags() {
	if len(c.history.Tags) > 0 {
		localcache.KeepFiles(dataDir(c.dir))
	}
}

// answer responds to a call, and reports whether that has stopped the cache.
func (c *cache) answer(ctx context.Context, received *call) (stopping bool) {
	store := received.request.Store
	switch {
	case store == nil:
		c.update(ctx)
		received.respond(localcache.Response{Status: c.status()})
		return received.request.Stop && c.users.idle()
	case store.View.IsCurrent():
		if store.Service != localcache.ValuesService {
			c.takeOver(ctx, received)
		} else if err := c.prepareValues(ctx, store.Namespace); err != nil {
			received.respond(localcache.Response{Failure: localcache.NewFailure(err)})
			return false
		}
		c.users.register(received)
		c.empty = false
		c.save(localcache.Record{Service: store.Service, View: store.View, Cached: c.record.Cached})
		received.respond(localcache.Response{ClusterID: c.node.ClusterID()})
	case c.users.idle() && !c.lastUse.IsZero():
		return true // the client then starts a process with its own view
	default:
		received.respond(localcache.Response{Refused: true})
	}
	return false
}

// update records what is cached.
func (c *cache) update(ctx context.Context) {
	namespaces, err := c.admin.Namespaces(ctx)
	if err != nil {
		c.log.Warn("failed to list the cached URLs", "err", err)
		return
	}
	usage, missing, err := c.admin.Usage(ctx)
	if err != nil || len(missing) > 0 {
		c.log.Warn("failed to measure the cached URLs", "err", err)
		return
	}
	if err := c.recordTags(ctx); err != nil {
		c.log.Warn("failed to record the tags", "err", err)
		return
	}
	c.keepTags()
	record := c.record
	record.Cached = nil
	for _, ns := range namespaces {
		u := usage[ns.ID]
		switch {
		case ns.Evict:
			// Small values are stored in their records, and not in the disk tier.
			record.Cached = append(record.Cached, localcache.CachedURL{URL: ns.Name, DiskBytes: u.StoredBytes})
			c.used = true
		case ns.Origin != "":
			record.Cached = append(record.Cached, localcache.CachedURL{URL: ns.Origin, DiskBytes: u.DiskTierBytes})
			c.used = c.used || c.mayHaveData(ctx, ns.Name, u)
		}
	}
	hasData := c.used && len(record.Cached) > 0
	record.Untagged = len(c.history.Tags) == 0 && c.users.idle()
	c.empty = !hasData && record.Untagged
	c.save(record)
}

// mayHaveData returns false if a namespace is known to have neither objects nor revisions.
func (c *cache) mayHaveData(ctx context.Context, namespace string, u admin.Usage) bool {
	if u.ReadFromOrigin > 0 || u.Keys > 0 || u.DiskTierBytes > 0 {
		return true
	}
	// Usage counts only the latest revisions, but others can have tags too.
	cfg := clientConfig(c.dir)
	cfg.Namespace = namespace
	sdk, err := core.Dial(ctx, cfg)
	if err != nil {
		return true
	}
	defer sdk.Close()
	revisions, err := sdk.Revisions(ctx)
	return err != nil || len(revisions) > 0
}

// save writes the record if it has changed.
func (c *cache) save(record localcache.Record) {
	if reflect.DeepEqual(record, c.record) {
		return
	}
	if err := writeRecord(c.dir, record); err != nil {
		c.log.Warn("failed to record the cached URLs", "err", err)
		return
	}
	c.record = record
}

func (c *cache) status() localcache.Status {
	return localcache.Status{
		PID:         os.Getpid(),
		MemoryBytes: c.memory.balance(),
		DiskBytes:   c.disk.budget,
		Users:       c.users.names(),
		Cached:      c.record.Cached,
	}
}

// removeIfEmpty removes the directory of a stopped cache that has no data.
func (c *cache) removeIfEmpty() error {
	if !c.empty {
		return nil
	}
	return c.dir.Remove()
}
