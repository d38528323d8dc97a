package readthrough

import (
	"context"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
)

// A node serves a request for cached chunks in one of four roles, which the request's mode selects.
// Every role first answers for the chunks that the node has in memory or on its drives. The roles
// differ in what they do about the misses:
//
//   - The owner of a chunk loads it from its backing store, and caches it for the cluster.
//   - The host cache, which is the node on the client's own host, gets the chunk from a relay or
//     the owner, and keeps a local copy for the other clients on that host.
//   - A relay gets the chunk from the owner and passes it on, but only if its own host needs it
//     too.
//   - A node that used to cache the chunk, or that stores it as part of a value that a client
//     wrote, loads nothing.
//
// The overview in peers.go explains how the roles work together.

// A backingStore is where one kind of chunk comes from when no node has it cached. [store]
// implements it for the objects of an origin, and [writeBackChunks] for large values written to
// writable namespaces.
type backingStore interface {
	// identify sets a chunk's size and cache key from a request. It returns false if the request is
	// invalid.
	identify(c *chunk, wanted *kvdv1.FetchRequest_Chunk) bool
	// readLocal sets the results of the chunks that are in this node's memory or on its drives.
	readLocal(ctx context.Context, chunks []*chunk, r *reply)
	// loadAsOwner is the [loadFunc] of the chunks' owner. It gets them from the origin or, for
	// write-back chunks, from their holders. Chunks of an origin may also come from their previous
	// owners.
	loadAsOwner(ctx context.Context, misses []*chunk, d readDestination, done func(*chunk))
}

// A loadFunc gets chunks that this node does not have, and sets their results. It calls done for
// each chunk, possibly concurrently, and returns after the last call.
type loadFunc func(ctx context.Context, misses []*chunk, d readDestination, done func(*chunk))

// A fetch is a request for cached chunks that is being served. When a serve function receives it,
// the cache hits have their results, but nothing has been sent.
type fetch struct {
	stream    kvdv1.Cache_FetchServer
	namespace *kvdv1.NamespaceInfo
	traffic   *traffic.Counters
	dest      readDestination
	chunks    []*chunk
	readAhead bool
	limiter   *admission.Limiter
	trace     logutil.Trace
	// release returns the memory reserved for the request to admission control, and may be called
	// repeatedly. The reservation lasts only until the hits have been sent, so that an origin that
	// hangs cannot tie up the node's resources.
	release func()
}

// serveAsOwner completes a fetch by loading its misses from the origin or, for write-back chunks,
// from their holders.
func serveAsOwner(f *fetch) error {
	d := f.dest
	misses := f.misses()
	if len(misses) == 0 {
		return f.respond(f.chunks, true)
	}
	d.store.markSubstitutes(misses)
	l := f.startLoad(misses, d.backing.loadAsOwner)
	if d.mayStage() {
		missedBytes := 0
		for _, c := range misses {
			missedBytes += c.size
		}
		var done func()
		f.withHeartbeats(func() { done = d.store.expectMisses(d.reply.memory, missedBytes) })
		defer done()
	}
	return f.finishLoad(l)
}

// serveAsHostCache completes a fetch by getting its misses from other nodes, and keeps local copies
// of them for the other clients on this host.
func serveAsHostCache(f *fetch) error {
	misses := f.misses()
	if len(misses) == 0 {
		return f.respond(f.chunks, true)
	}
	l := f.startLoad(misses, f.dest.store.loadAsHostCache)
	return f.finishLoad(l)
}

// serveAsRelay completes a fetch in which another host asks this node to forward chunks. Of the
// chunks that it lacks, the node loads only those that its own host needs too. It declines the
// others, because loading them would spend this host's network bandwidth on data that it does not
// need.
func serveAsRelay(f *fetch) error {
	st := f.dest.store
	var needed []*chunk
	for _, c := range f.misses() {
		if st.overflow.has(c.key) || st.hostReads.expects(c) {
			needed = append(needed, c)
		} else {
			c.decline()
		}
	}
	if len(needed) == 0 {
		return f.respond(f.chunks, true)
	}
	l := f.startLoad(needed, st.loadAsRelay)
	return f.finishLoad(l)
}

// serveStored completes a fetch with only the chunks that this node already has, and declines the
// rest. Such requests come from a node that now owns chunks that this node used to cache, or from
// one that wants write-back chunks of which this node is a holder.
func serveStored(f *fetch) error {
	for _, c := range f.misses() {
		c.decline()
	}
	return f.respond(f.chunks, true)
}

// decline answers that this node does not have the chunk and will not get it.
func (c *chunk) decline() { c.result.Tier = kvdv1.Tier_TIER_ORIGIN }

// misses returns the chunks that have no answer yet.
func (f *fetch) misses() (misses []*chunk) {
	for _, c := range f.chunks {
		if !c.answered() {
			misses = append(misses, c)
		}
	}
	return misses
}

// withHeartbeats runs a step that precedes the first response. Such a step may have to fault in
// memory, which takes seconds on a busy host. Without heartbeats, the client would take the node for
// hung, and have another read the same data from the origin.
func (f *fetch) withHeartbeats(step func()) {
	// Like all responses, a heartbeat needs the arena's lock, so a node that is deadlocked falls silent.
	heartbeat := func() *kvdv1.FetchResponse { return &kvdv1.FetchResponse{Table: f.dest.store.table()} }
	WithHeartbeats(f.stream, heartbeat, step)
}

// respond sends the answers for some chunks. done marks the request's last response.
func (f *fetch) respond(chunks []*chunk, done bool) error {
	if done {
		f.trace.Enter("send")
	}
	// Return the request's memory reservation to admission control once the first response is sent.
	// Response data that is still queued stays accounted for, because the stream makes its own
	// reservation for it.
	defer f.release()
	st := f.dest.store
	// A read by another node is not counted here, because it counts when that node serves its own
	// client.
	if !f.dest.peer {
		countInline(f.traffic, f.namespace, chunks)
		for _, c := range chunks {
			st.counts.countRead(c)
		}
	}
	for _, c := range chunks {
		if c.release != nil {
			defer c.release()
		}
	}
	return send(f.stream, &kvdv1.FetchResponse{Done: done, Table: st.table()}, chunks)
}

// A backgroundLoad answers the cache misses of a request on another goroutine, so that the hits and
// heartbeats can be sent meanwhile.
type backgroundLoad struct {
	hits     []*chunk    // the chunks that had their answers before the load began
	arrivals chan *chunk // receives each miss once it has its answer
	finished chan struct{}
	panicked error // valid once finished is closed
	cancel   context.CancelFunc
}

// startLoad calls load for the misses in the background. The caller must call finishLoad.
func (f *fetch) startLoad(misses []*chunk, load loadFunc) *backgroundLoad {
	f.trace.Enter("load")
	ctx := f.stream.Context()
	if f.readAhead {
		ctx = origin.WithPriority(ctx, origin.ReadAhead)
	}
	ctx, cancel := context.WithCancel(ctx)
	l := &backgroundLoad{
		hits:     slices.DeleteFunc(f.chunks, func(c *chunk) bool { return !c.answered() }),
		arrivals: make(chan *chunk, len(misses)),
		finished: make(chan struct{}),
		cancel:   cancel,
	}
	if len(l.hits) == 0 {
		f.release() // or a reader that opens its window would be refused for memory that nobody uses
	}
	account := auth.FromContext(ctx).Account()
	arrive := func(c *chunk) {
		admitInline(f.limiter, account, c)
		l.arrivals <- c
	}
	go func() {
		defer close(l.finished)
		l.panicked = syncutil.Catch(func() error {
			load(ctx, misses, f.dest, arrive)
			return nil
		})
	}()
	return l
}

// finishLoad sends the chunks that were cached, and then the others as they are loaded. It returns
// when the load has ended.
func (f *fetch) finishLoad(l *backgroundLoad) error {
	defer l.cancel()
	return gather(l.hits, l.arrivals, l.finished, func(chunks []*chunk, done bool) error {
		if done && l.panicked != nil {
			// The load's panic is raised again on the handler's goroutine, where it fails only this
			// request.
			panic(l.panicked)
		}
		err := f.respond(chunks, done)
		if err != nil {
			l.cancel()
		}
		return err
	})
}

// gather calls respond with batches of answered chunks: first the ready ones, and then those from
// arrivals, until loaded is closed. It returns the first error of respond only at the end, so that
// no work outlives the request.
//
// The first response tells the client that the node is waiting for the origin. Later arrivals are
// not sent at once, but with the next heartbeat or the last response. The client waits for all of
// them anyway, and a response costs about as much CPU time as reading a small object.
func gather(
	ready []*chunk, arrivals <-chan *chunk, loaded <-chan struct{}, respond func(chunks []*chunk, done bool) error,
) (err error) {
	timer := time.NewTimer(gatherTime)
	defer timer.Stop()
	for done := false; !done; {
		select {
		case <-loaded:
			done = true
		case <-timer.C:
		}
		for range len(arrivals) {
			ready = append(ready, <-arrivals)
		}
		if failure := respond(ready, done); err == nil {
			err = failure
		}
		ready = nil
		timer.Reset(heartbeatInterval)
	}
	return err
}
