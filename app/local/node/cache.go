package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/client/admin"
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
	conn    net.Conn
	request local.Request
}

func (c *call) respond(resp local.Response) {
	_ = json.NewEncoder(c.conn).Encode(resp) // the client may be gone
}

// A cache is the state of the process "kvd cache". Only the goroutine of [ServeCache] uses it, so no user can arrive
// between the decision to release a store or to exit, and the act.
type cache struct {
	dir    *local.Dir
	log    *slog.Logger
	stores *storeSet
	record local.Record // as it is on disk

	node      *server.Node
	admin     *admin.Client
	memory    *memoryShare
	diskBytes uint64

	calls  chan *call // have sent their request
	hangUp chan *call // have been closed
	users  map[*call]struct{}
}

// ServeCache runs the cache that package local has started this process for, until it is idle or ctx is done. The
// process must then exit.
func ServeCache(ctx context.Context, path string) error {
	dir, listener, err := local.Inherit(path)
	if err != nil {
		return err
	}
	closeInherited()
	c := &cache{
		dir:    dir,
		log:    newLogger(os.Stderr),
		calls:  make(chan *call),
		hangUp: make(chan *call),
		users:  map[*call]struct{}{},
	}
	go local.Serve(listener, c.receive)
	var first *call
	select {
	case first = <-c.calls:
	case <-time.After(firstCallTimeout):
		return c.removeIfEmpty()
	}
	if err := c.start(ctx, first.request); err != nil {
		err = fmt.Errorf("start the local cache: %w", err)
		_ = c.removeIfEmpty()
		// The other clients that are waiting each start a process, with their own settings.
		first.respond(local.Response{Failure: local.NewFailure(err)})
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
	return errors.Join(err, stop(c.node), c.removeIfEmpty())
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
	received := &call{conn: conn}
	if json.NewDecoder(conn).Decode(&received.request) != nil {
		return
	}
	c.calls <- received
	_, _ = io.Copy(io.Discard, conn)
	c.hangUp <- received
}

// start starts the node. The store of the request, if any, is supplied first, because the node resumes the jobs of
// a process that was killed.
func (c *cache) start(ctx context.Context, first local.Request) (err error) {
	c.record, err = local.ReadRecord(c.dir.Entry(""))
	if err != nil { // any data has an unknown identity
		c.record = local.Record{}
		if err := discardData(c.dir); err != nil {
			return err
		}
	}
	c.stores = newStoreSet(c.record.Identities)
	if first.Store != nil && c.record.Identities[first.Store.Scheme] != "" {
		_ = c.stores.supply(first) // the answer to the request reports a failure
	}
	disk, err := newDiskShare(c.dir)
	if err != nil {
		return err
	}
	c.diskBytes = disk.budget
	c.memory, err = newMemoryShare(c.dir, disk.budget)
	if err != nil {
		return err
	}
	cfg := newConfig(c.dir, disk, c.memory, c.log)
	cfg.Stores = c.stores.standIns()
	cfg.OriginTTL = local.DefaultTTL
	c.node, err = startDisposable(ctx, c.dir, cfg)
	if err != nil {
		return fmt.Errorf("%s: %w; run kvd clean to start afresh, or %s", c.dir.Path, err, local.DirRemedy)
	}
	c.memory.enforce(ctx, c.node.ShedLoad)
	go disk.run(ctx)
	c.admin, err = admin.Dial(clientConfig(c.dir))
	if err != nil {
		return err
	}
	// Until the node has replayed its log, it would take a cached URL for a new one, and check the origin.
	ctx, cancel := context.WithTimeout(ctx, local.StartTimeout)
	defer cancel()
	_, err = c.admin.Namespaces(ctx)
	return err
}

// serve answers calls until the cache should stop.
func (c *cache) serve(ctx context.Context, first *call) error {
	ticker := time.NewTicker(checkInterval)
	defer ticker.Stop()
	lastUse := time.Now()
	stopping := c.answer(ctx, first)
	for !stopping {
		select {
		case received := <-c.calls:
			stopping = c.answer(ctx, received)
		case ended := <-c.hangUp:
			if _, isUser := c.users[ended]; isUser {
				delete(c.users, ended)
				lastUse = time.Now()
				c.update(ctx)
			}
		case <-ticker.C:
			c.renewCredentials()
			stopping = c.dir.Removed() || (len(c.users) == 0 && time.Since(lastUse) > idleTimeout)
		case err := <-c.node.Fatal():
			return err
		case <-ctx.Done():
			return nil
		}
		isEmpty := len(c.users) == 0 && len(c.record.Identities) == 0
		stopping = stopping || isEmpty
	}
	return nil
}

// answer responds to a call, and reports whether that has stopped the cache.
func (c *cache) answer(ctx context.Context, received *call) (stopping bool) {
	if received.request.Store == nil {
		c.update(ctx)
		received.respond(local.Response{Status: c.status()})
		return received.request.Stop && len(c.users) == 0
	}
	err := c.admit(received)
	switch {
	case errors.Is(err, errOtherIdentity):
		received.respond(local.Response{Refused: true})
	case err != nil:
		c.update(ctx)
		received.respond(local.Response{Failure: local.NewFailure(err)})
	default:
		c.users[received] = struct{}{}
		received.respond(local.Response{ClusterID: c.node.ClusterID()})
	}
	return false
}

// admit supplies the store of a call. The store's identity is on disk before any data is cached under it.
func (c *cache) admit(received *call) error {
	if received.request.Store.Scheme == "file" && received.request.Files != local.FileView() {
		return errOtherIdentity
	}
	if err := c.stores.supply(received.request); err != nil {
		return err
	}
	if err := c.save(c.stores.snapshot(), c.record.Cached); err != nil {
		return fmt.Errorf("write to the local cache in %s: %w; %s", c.dir.Path, err, local.DirRemedy)
	}
	return nil
}

func (c *cache) renewCredentials() {
	save := func(identities map[string]string) error { return c.save(identities, c.record.Cached) }
	if err := c.stores.renew(save); err != nil {
		c.log.Warn("failed to renew the credentials", "err", err)
	}
}

// update records what is cached, and releases the stores that have neither data nor users, such as that of a
// misspelled URL.
func (c *cache) update(ctx context.Context) {
	cached, err := c.listCached(ctx)
	if err != nil {
		c.log.Warn("failed to list the cached URLs", "err", err)
		return
	}
	needed := map[string]bool{}
	for user := range c.users {
		needed[user.request.Store.Scheme] = true
	}
	for _, u := range cached {
		scheme, _, _ := strings.Cut(u.URL, "://")
		needed[scheme] = true
	}
	for scheme := range c.stores.snapshot() {
		if !needed[scheme] {
			c.stores.release(scheme)
		}
	}
	if err := c.save(c.stores.snapshot(), cached); err != nil {
		c.log.Warn("failed to record the cached URLs", "err", err)
	}
}

func (c *cache) listCached(ctx context.Context) ([]local.CachedURL, error) {
	namespaces, err := c.admin.Namespaces(ctx)
	if err != nil {
		return nil, err
	}
	usage, _, err := c.admin.Usage(ctx)
	if err != nil {
		return nil, err
	}
	var cached []local.CachedURL
	for _, ns := range namespaces {
		if ns.Origin != "" {
			cached = append(cached, local.CachedURL{URL: ns.Origin, DiskBytes: usage[ns.ID].DiskTierBytes})
		}
	}
	return cached, nil
}

// save writes the record if it has changed.
func (c *cache) save(identities map[string]string, cached []local.CachedURL) error {
	record := local.Record{Identities: identities, Cached: cached}
	if maps.Equal(record.Identities, c.record.Identities) && slices.Equal(record.Cached, c.record.Cached) {
		return nil
	}
	if err := writeRecord(c.dir, record); err != nil {
		return err
	}
	c.record = record
	return nil
}

func (c *cache) status() local.Status {
	status := local.Status{
		PID:         os.Getpid(),
		MemoryBytes: c.memory.balance(),
		DiskBytes:   c.diskBytes,
		Cached:      c.record.Cached,
	}
	for user := range c.users {
		status.Users = append(status.Users, user.request.User)
	}
	slices.Sort(status.Users)
	status.Users = slices.Compact(status.Users)
	return status
}

// removeIfEmpty removes the directory of a stopped cache that has no data.
func (c *cache) removeIfEmpty() error {
	if record, _ := local.ReadRecord(c.dir.Entry("")); len(record.Identities) > 0 {
		return nil
	}
	return c.dir.Remove()
}
