//go:build linux

package agent

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// disconnectInterval bounds how long a request keeps running after its client has disconnected.
const disconnectInterval = 200 * time.Millisecond

// conn is the state of one connection. Only the goroutine that serves the connection accesses it,
// except for sock, filling and notifier.
type conn struct {
	sock     *socket
	backends *backendSet
	req      request
	resp     response
	notifier outageNotifier

	breaker  *breaker       // set by the first request
	computed *computedState // nil unless that was opAttach

	backend     *backend     // set by the opHello request, or see computed.go
	client      *core.Client // the backend's client, or its view of the request's revision
	revision    string       // the encoded reference of that view
	lastListing prefixListing

	buffers [numSlots]buffer
	handles *handleTable // set by the opHello request
	writer  *core.Writer
	held    *heldLock

	// filling is held while a request may write to a segment. The socket is not shut down meanwhile.
	filling sync.Mutex

	closeMeter func() // set by the opMeter request

	cancel  context.CancelFunc // ends the request in progress, and all later ones
	unwatch func() bool        // set while the loss of the backend would call cancel
}

// A handler executes the connection's request. Its context ends when the client disconnects.
type handler func(*conn, context.Context) error

// The operations that are not bounded here take time in proportion to the amount of data, or outlive
// their request. Each of their steps has a timeout.
var handlers = [...]handler{
	opHello:        (*conn).hello,
	opMap:          (*conn).mapBuffer,
	opGet:          bounded((*conn).get),
	opGetListed:    bounded((*conn).getListed),
	opGetAt:        bounded((*conn).getAt),
	opGetRanges:    bounded((*conn).getRanges),
	opPut:          boundedChange((*conn).put),
	opDelete:       boundedChange((*conn).delete),
	opCopy:         (*conn).copy,
	opStat:         bounded((*conn).stat),
	opOpen:         bounded((*conn).open),
	opRead:         bounded((*conn).read),
	opRevisions:    bounded((*conn).revisions),
	opDeleteTag:    bounded((*conn).deleteTag),
	opOwners:       bounded((*conn).owners),
	opOwnerOf:      bounded((*conn).ownerOf),
	opRunOwners:    (*conn).runOwners,
	opPrefetch:     (*conn).prefetch,
	opList:         (*conn).list,
	opWriteOrder:   (*conn).refuseWriteOrder,
	opListing:      withLogs((*conn).listing),
	opResolve:      withLogs((*conn).resolve),
	opTag:          withLogs((*conn).tag),
	opSaveRevision: withLogs((*conn).saveRevision),
	opDiff:         withLogs((*conn).diff),
	opWarm:         withLogs((*conn).warm),
	opFlush:        (*conn).flush,
	opWait:         (*conn).wait,
	opAdd:          bounded((*conn).add),
	opLock:         (*conn).lock,
	opUnlock:       bounded((*conn).unlock),
	opClose:        (*conn).closeHandle,
	opCreate:       (*conn).create,
	opAppend:       (*conn).openAppend,
	opWrite:        (*conn).write,
	opCommit:       (*conn).commit,
	opReopen:       (*conn).reopen,
	opStats:        (*conn).stats,
	opMeter:        (*conn).meter,
	opFill:         (*conn).fill,
	opFillRanges:   (*conn).fillRanges,
	opTree:         (*conn).tree,
	opAttach:       (*conn).attach,
}

// bounded applies the request's timeout to all of h.
func bounded(h handler) handler {
	return func(c *conn, ctx context.Context) error {
		ctx, cancel := outage.WithTimeout(ctx, c.req.timeout)
		defer cancel()
		return h(c, ctx)
	}
}

// boundedChange is like bounded for a handler that changes keys. Without a cluster, that takes as long
// as the bucket does, and the client itself fails a change that makes no progress.
func boundedChange(h handler) handler {
	return func(c *conn, ctx context.Context) error {
		if c.backend.node != nil {
			return h(c, ctx)
		}
		return bounded(h)(c, ctx)
	}
}

// withLogs sends log records while h runs, so that the user learns why a listing of the origin takes
// long. Other requests leave them to their response, because Python may not be waiting for it.
func withLogs(h handler) handler {
	return func(c *conn, ctx context.Context) error {
		var sender sync.WaitGroup
		defer sender.Wait()
		done := make(chan struct{})
		defer close(done)
		sender.Go(func() { sendLogs(c.sock, c.backend.logs, done) })
		return h(c, ctx)
	}
}

// sendLogs sends each record as an interim response, until done is closed or the connection fails.
func sendLogs(sock *socket, logs logQueue, done <-chan struct{}) {
	for {
		select {
		case <-done:
			return
		case record := <-logs:
			if sendInterim(sock, response{Logs: []logRecord{record}}) != nil {
				return
			}
		}
	}
}

// sendInterim sends the trailer of resp as an interim response.
func sendInterim(sock *socket, resp response) error {
	resp.buf = make([]byte, responseHeaderSize)
	resp.Interim = true
	out, err := resp.encode()
	if err != nil {
		return err
	}
	return sock.send(out, nil)
}

func serveConn(sock *socket, backends *backendSet) {
	c := &conn{sock: sock, backends: backends}
	defer c.close()
	var watcher sync.WaitGroup
	defer watcher.Wait()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	c.cancel = cancel
	watcher.Go(func() {
		for syncutil.Sleep(ctx, disconnectInterval) {
			if sock.disconnected() || c.notifier.notify(sock) != nil {
				cancel()
			}
		}
		c.filling.Lock()
		defer c.filling.Unlock()
		// Python can repeat a write that it has failed to send, but not one that has got no response.
		sock.shutdown()
	})
	for in := bufio.NewReaderSize(sock, 16<<10); c.req.read(in) == nil; {
		if c.handle(ctx) != nil {
			break
		}
	}
}

// handle executes the request and responds. An error ends the connection.
func (c *conn) handle(ctx context.Context) error {
	if c.computed != nil {
		return c.handleComputed(ctx)
	}
	isGreeting := c.req.op == opHello || c.req.op == opAttach
	if int(c.req.op) >= len(handlers) || isGreeting != (c.backend == nil) {
		return errMalformed
	}
	c.resp.reset()
	if c.backend != nil && c.req.timeout == 0 {
		c.req.timeout = c.backend.settings.Timeout
		if c.backend.settings.AwaitOrigin && c.req.op != opMap { // nothing may precede the descriptor
			ctx = c.notifier.begin(ctx, &c.backend.outages)
		}
	}
	err := c.checkLocal()
	if err == nil {
		err = c.selectRevision(ctx)
	}
	if err == nil {
		err = c.awaitQueue(ctx)
	}
	if err == nil {
		err = handlers[c.req.op](c, ctx)
	}
	c.notifier.end()
	if c.backend != nil && c.computed == nil && c.backend.lost() {
		return context.Canceled // the response may hold failures that a new backend would not have
	}
	c.resp.Error = newFailure(err)
	return c.respond()
}

func (c *conn) respond() error {
	if c.backend != nil {
		c.resp.Logs = c.backend.logs.drain()
	}
	if c.breaker != nil {
		c.resp.Logs = append(c.resp.Logs, c.breaker.logs.drain()...)
	}
	out, err := c.resp.encode()
	if err != nil {
		return err
	}
	return c.sock.send(out, nil)
}

// sendPart sends what has been added to the response, and begins its next part. It blocks while the
// client is not reading.
func (c *conn) sendPart() error {
	defer c.resp.reset()
	c.resp.More = true
	return c.respond()
}

func (c *conn) close() {
	c.sock.close()
	c.closeFile()
	_ = c.unlock(context.Background()) // there is no caller left to tell of a loss
	if c.unwatch != nil {
		c.unwatch()
	}
	if c.closeMeter != nil {
		c.closeMeter()
	}
	for i := range c.buffers {
		c.buffers[i].free()
	}
	if c.handles != nil {
		c.backend.handles.release(c.handles)
	}
	if c.computed != nil {
		// The connection keeps the agent and the backend alive, so a worker that exits loses no value.
		_ = c.drain(context.Background()) // only the context could make it fail
	}
	if c.backend != nil {
		c.backends.release(c.backend)
	}
	if c.breaker != nil {
		c.backends.breakers.release(c.breaker)
	}
}

// helloArgs are the arguments of a connection's first request.
type helloArgs struct {
	Settings settings
	Name     string
	Backend  string // the ID from the Python client's previous hello, if any
}

// hello connects to the cluster and responds with the backend's ID and facts about the namespace.
func (c *conn) hello(ctx context.Context) (err error) {
	if err := c.checkProtocol(); err != nil {
		return err
	}
	var args struct {
		helloArgs
		Owner            string // identifies the Python client and its process
		AllowUnavailable bool   `json:"allow_unavailable"` // see acquireOrTrip
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	s, err := args.Settings.resolve()
	if err != nil {
		return err
	}
	if s.AwaitOrigin {
		ctx = c.notifier.begin(ctx, &outage.Tracker{})
	}
	br := c.backends.breakers.acquire(s, c.backends)
	if args.AllowUnavailable {
		c.backend, err = br.acquireOrTrip(ctx, target{settings: s, name: args.Name, backendID: args.Backend})
	} else {
		c.backend, err = c.backends.acquire(ctx, s, args.Name, args.Backend)
	}
	if err != nil {
		c.backends.breakers.release(br)
		return err
	}
	c.breaker = br
	br.use(c.backend)
	c.client = c.backend.client
	c.handles = c.backend.handles.acquire(args.Owner)
	cluster := c.client.ClusterID()
	c.unwatch = context.AfterFunc(c.backend.ended, c.cancel)
	if c.backend.node != nil {
		cluster = "" // each host has its own, but their ranks must still compare their listings
	}
	c.resp.Result = map[string]any{
		"backend": c.backend.id, "cluster": cluster, "origin": c.client.Origin(),
		"url":         c.client.Origin() + c.client.Prefix(),
		"nested_urls": c.client.NestedURLs(),
		"granted_url": c.client.GrantedURL(),
		"writes_back": c.client.WritesBack(), "timeline": c.client.Timeline(),
		"evicts": c.client.Evicts(),
	}
	return nil
}

// reopen makes the backend disregard its cached metadata. Python clients share a backend, and each
// must see what the origin had after it was created.
func (c *conn) reopen(context.Context) error {
	c.backend.client.Reopen()
	return nil
}

// mapBuffer replaces the shared buffer in the slot that the request names. It sends one extra
// byte before the response. On success, the buffer's file descriptor is attached to that byte.
func (c *conn) mapBuffer(context.Context) error {
	var size, fd int
	err := c.req.decodeArgs(&size)
	if err == nil {
		c.buffers[c.req.slot].free()
		c.buffers[c.req.slot], fd, err = c.bufferPool().get(size)
	}
	if err != nil {
		return errors.Join(err, c.sock.send([]byte{0}, nil))
	}
	if err := c.sock.send([]byte{0}, unix.UnixRights(fd)); err != nil {
		c.sock.shutdown() // the client would misread a response without the leading byte
	}
	return unix.Close(fd)
}

// bufferPool returns the pool of the connection's backend, or one without devices if it has no backend yet.
func (c *conn) bufferPool() *bufferPool {
	if c.backend == nil {
		return &bufferPool{devices: noDevices{}}
	}
	return c.backend.buffers
}

// stats responds with the fields of the Python class kvd.Stats.
func (c *conn) stats(context.Context) error {
	s := c.backend.client.Stats()
	gets, peers := map[string]uint64{}, []map[string]any{}
	for _, g := range s.Gets {
		gets[g.Transport] += g.Count
	}
	carried := map[string]uint64{} // never null
	maps.Copy(carried, s.Bytes)
	for _, p := range s.Peers {
		peers = append(peers, map[string]any{
			"node": p.NodeID, "address": p.Address, "connected": p.Connected,
			"transport": p.Transport, "reason": p.Reason,
		})
	}
	fields := map[string]any{
		"gets": gets, "bytes": carried, "fallbacks": s.Fallbacks, "retries": s.Retries, "writes": s.Writes,
		"hits": s.Hits, "misses": s.Misses, "bypassed": c.breaker.bypassed.Load(),
		"peers": peers, "agent_pid": os.Getpid(), "loaders": loaderStats(c.backend.meters.totals()),
		"chunks": map[string]uint64{
			"memory": s.Chunks.Resident + s.Chunks.Memory,
			"disk":   s.Chunks.Disk,
			"peer":   s.Chunks.Peer,
			"origin": s.Chunks.Origin,
		},
	}
	c.resp.Result = fields
	return nil
}

// checkProtocol checks the version in an opHello request, whose other arguments depend on it.
func (c *conn) checkProtocol() error {
	var args struct{ Protocol uint32 }
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	imported := compat.Only(args.Protocol)
	if err := compat.CheckProtocol("the imported package", imported, "kvd-agent", compat.Agent); err != nil {
		return fmt.Errorf("%w, or restart the program if kvd was installed while it ran", err)
	}
	return nil
}
