package readthrough

import (
	"context"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/storage/origin"
)

// A node serves a request for cached chunks in one of four roles, which the caller chooses. All of
// them first answer for the chunks that the node has in memory or on its drives. They differ in what
// they do about the misses:
//
//   - The owner of a chunk loads it from its backing store, and caches it for the cluster.
//   - The host cache, which is the node on the client's own host, gets it from a relay or the owner
//     and keeps a local copy, so that the chunk crosses the host's link once for all ranks.
//   - A relay passes on the chunks that its own host needs too, which spreads the load of an object
//     that all hosts read at once. It asks only owners.
//   - A previous owner, or a holder of a piece, loads nothing.
//
// Each role asks only roles that come later in the order host cache, relay, owner, previous owner.
// Requests therefore cannot wait for each other in a cycle, even if nodes disagree about who owns a
// chunk.

// A backingStore is where one kind of chunk comes from when no node has it cached. [store] implements
// it for the objects of an origin, and [writtenChunks] for the values that are in pieces.
type backingStore interface {
	// identify sets a chunk's size and cache key from a request, or returns false if that is invalid.
	identify(c *chunk, wanted *kvdv1.FetchRequest_Chunk) bool
	// locate returns the tier of this node that would serve a chunk.
	locate(c *chunk) kvdv1.Tier
	// readLocal answers for the chunks that are in this node's memory or on its drives.
	readLocal(ctx context.Context, chunks []*chunk, r *reply)
	// loadAsOwner is the loadFunc of a chunk's owner.
	loadAsOwner(ctx context.Context, misses []*chunk, d readDestination, done func(*chunk))
}

// A loadFunc gets chunks that this node does not have, and sets their results. It calls done for each
// chunk, possibly concurrently, and returns after the last call.
type loadFunc func(ctx context.Context, misses []*chunk, d readDestination, done func(*chunk))

// A fetch is a request for cached chunks whose hits have been answered but not yet sent.
type fetch struct {
	stream    kvdv1.Cache_FetchServer
	dest      readDestination
	chunks    []*chunk
	readAhead bool
	limiter   *admission.Limiter
	// release ends the request's claim on admission control, and may be called repeatedly. The claim
	// lasts only until the hits have been sent, so that an origin that hangs cannot hold the node's
	// resources.
	release func()
}

// serveAsOwner loads the misses from their backing store.
func serveAsOwner(f *fetch) error {
	d := f.dest
	misses := f.misses()
	if len(misses) == 0 {
		return f.respond(f.chunks, true)
	}
	l := f.startLoad(misses, d.backing.loadAsOwner)
	if d.mayStage() {
		missedBytes := 0
		for _, c := range misses {
			missedBytes += c.size
		}
		done := d.store.expectSlots(d.reply.memory, missedBytes)
		defer done()
	}
	return f.finishLoad(l)
}

// serveAsHostCache gets the misses from other nodes, and keeps local copies of them.
func serveAsHostCache(f *fetch) error {
	misses := f.misses()
	if len(misses) == 0 {
		return f.respond(f.chunks, true)
	}
	l := f.startLoad(misses, f.dest.store.loadAsHostCache)
	return f.finishLoad(l)
}

// serveAsRelay gets from their owners the misses that this node's own host needs. It declines the
// others, so that no chunk crosses the host's link only for the sake of another host.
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

// serveStored declines all misses. It is how a previous owner answers the node that has taken over its
// chunks, and how a holder answers a node that reads a piece.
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

// respond sends the answers for some chunks. done marks the request's last response.
func (f *fetch) respond(chunks []*chunk, done bool) error {
	defer f.release() // The stream makes its own reservation for the data that it queues.
	st := f.dest.store
	for _, c := range chunks {
		if !f.dest.peer { // Another node counts the reads of its own clients.
			st.counts.countRead(c)
		}
		if c.release != nil {
			defer c.release()
		}
	}
	return send(f.stream, &kvdv1.FetchResponse{Done: done, Table: st.table()}, chunks)
}

// A backgroundLoad answers the misses of a fetch on another goroutine, so that the hits and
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

// finishLoad sends the hits, and then the misses as they arrive. It returns when the load has ended.
func (f *fetch) finishLoad(l *backgroundLoad) error {
	defer l.cancel()
	return gather(l.hits, l.arrivals, l.finished, func(chunks []*chunk, done bool) error {
		if done && l.panicked != nil {
			panic(l.panicked) // On the handler's goroutine, a panic fails only this request.
		}
		err := f.respond(chunks, done)
		if err != nil {
			l.cancel()
		}
		return err
	})
}

// gather passes the ready chunks, and those that arrive until loaded is closed, to respond. It
// returns the first error only at the end, so that no work outlives the request.
//
// The first response tells the client that the node is waiting for the origin. Later arrivals travel
// with the heartbeats or the last response: the client waits for all of them anyway, and a response
// costs both sides about as much CPU time as a sample.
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
