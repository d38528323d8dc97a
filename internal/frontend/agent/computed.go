//go:build linux

package agent

import (
	"context"
	"errors"
	"slices"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Python's get_or_compute has connections of its own, which begin with opAttach in place of opHello. Such a connection
// must work while the cluster does not. It therefore gets its backend only when a request needs one, and replaces a
// backend that is lost instead of ending. A call keeps one connection from its first opLookup to its last opStore.
//
// An outage is no error here: opLookup then reports misses, and opStore counts its values as bypassed. A request that
// waits more than once sends an interim response between its waits, so that Python can tell it from a hung agent.

// lookupBytes limits the values of one get, which makes the end of each get a sign of progress.
const lookupBytes = 16 << 20

// These replace the start of a value in the response to opLookup.
const (
	spanMissing  = 1<<64 - 1
	spanTooLarge = 1<<64 - 2 // the end is then the value's size
)

var computedHandlers = map[op]handler{
	opMap:    (*conn).mapBuffer,
	opLookup: (*conn).lookup,
	opStore:  (*conn).store,
	opDrain:  (*conn).drain,
	opStats:  (*conn).computedStats,
}

// computedState is the part of a conn that only opAttach sets.
type computedState struct {
	target  target
	limit   stallLimit
	hasRead bool // Python has been told of breaker.hasRead
}

// attach begins a connection of get_or_compute without dialing. It responds with the backend's ID, if it has a backend.
func (c *conn) attach(context.Context) error {
	if err := c.checkProtocol(); err != nil {
		return err
	}
	var args struct {
		helloArgs
		HasRead  bool   `json:"has_read"` // see breaker.hasRead; it may have been through another agent
		Bypassed uint64 // values that Python has not stored for want of an agent
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	s, err := args.Settings.resolve()
	if err != nil {
		return err
	}
	c.computed = &computedState{target: target{settings: s, name: args.Name, backendID: args.Backend}}
	c.breaker = c.backends.breakers.acquire(s, c.backends)
	c.breaker.bypassed.Add(args.Bypassed)
	if args.HasRead {
		c.breaker.hasRead.Store(true)
	}
	id := ""
	if c.rebind() {
		id = c.backend.id
	}
	c.resp.Result = map[string]any{"backend": id}
	return nil
}

// handleComputed is like handle for a connection that began with opAttach.
func (c *conn) handleComputed(ctx context.Context) error {
	h := computedHandlers[c.req.op]
	if h == nil {
		return errMalformed
	}
	c.resp.reset()
	c.req.timeout = c.computed.target.settings.Timeout
	c.resp.Error = newFailure(h(c, ctx))
	return c.respond()
}

// rebind gives the connection a backend that is not lost, if that needs no dial, and reports whether it has one.
func (c *conn) rebind() bool {
	if c.backend != nil && !c.backend.lost() {
		return true
	}
	b := c.breaker.share(c.computed.target)
	if b != nil {
		c.setBackend(b)
	}
	return b != nil
}

// bind is like rebind, but dials if it has to.
func (c *conn) bind(ctx context.Context) error {
	if c.rebind() {
		return nil
	}
	return c.computed.limit.run(ctx, func(ctx context.Context) error {
		b, err := c.breaker.connect(ctx, c.computed.target)
		if err == nil {
			c.setBackend(b)
			c.advance()
		}
		return err
	})
}

// bindOrTrip is like bind, but an outage trips the breaker instead of being an error.
func (c *conn) bindOrTrip(ctx context.Context) error {
	err := c.bind(ctx)
	if err != nil && c.breaker.isOutage(err) {
		c.breaker.trip(err, c.probeFor(nil))
		return nil
	}
	return err
}

// setBackend takes over a reference to b. Python keeps its buffers, so they move to the new backend.
func (c *conn) setBackend(b *backend) {
	for i := range c.buffers {
		b.buffers.adopt(&c.buffers[i])
	}
	if c.backend != nil {
		c.backends.release(c.backend)
	}
	c.backend = b
	c.client = b.client
	c.revision = ""
	c.computed.target.backendID = b.id
	c.breaker.use(b)
	b.computed.breaker.Store(c.breaker)
}

// advance notes that a request with several waits has made progress.
func (c *conn) advance() {
	c.computed.limit.advance()
	_ = sendInterim(c.sock, response{}) // if Python has disconnected, the request's context ends
}

// probeFor returns a probe that gets keys as this connection would.
func (c *conn) probeFor(keys [][]byte) probe {
	return probe{target: c.computed.target, keys: keys, consistency: c.req.consistency}
}

// lookup is like get for computed values. It begins a new call unless it has an argument. The result is true for the
// first answer in a namespace that evicts.
func (c *conn) lookup(ctx context.Context) error {
	if len(c.req.args) == 0 {
		c.computed.limit = stallLimit{}
	}
	br := c.breaker
	keys := c.req.fields
	if br.isDown.Load() || c.computed.limit.isExceeded() {
		br.offer(c.probeFor(keys))
		c.appendLookups(nil)
		return nil
	}
	results, err := c.readComputed(ctx, keys)
	switch {
	case err == nil:
		c.noteRead()
	case br.isOutage(err):
		br.trip(err, c.probeFor(keys))
	default:
		return err
	}
	c.appendLookups(results)
	return nil
}

// appendLookups responds with a span for each key, and counts the hits and misses. A get that has failed or was skipped
// is a miss, so that the hit rate is the one that jobs see. Results may be nil.
func (c *conn) appendLookups(results []kvd.Result) {
	var hits, misses uint64
	for i := range c.req.fields {
		result := kvd.Result{Err: kvd.ErrUnavailable}
		if results != nil {
			result = results[i]
		}
		if result.Err == nil {
			c.resp.append(uint64(result.Offset), uint64(result.Offset+len(result.Value.Data)))
			hits++
		} else if tooSmall, ok := errors.AsType[*kvd.TooSmallError](result.Err); ok {
			c.resp.append(spanTooLarge, uint64(tooSmall.Size))
		} else {
			c.resp.append(spanMissing, 0)
			misses++
		}
	}
	if c.backend == nil || c.backend.lost() {
		c.breaker.uncountedMisses.Add(misses)
		return
	}
	c.backend.client.CountGets(hits, misses+c.breaker.uncountedMisses.Swap(0))
}

// noteRead follows each get that has succeeded.
func (c *conn) noteRead() {
	if !c.computed.hasRead && c.backend.client.Evicts() {
		c.computed.hasRead = true
		c.breaker.hasRead.Store(true)
		c.resp.Result = true
	}
}

// readComputed reads values from the cluster or the queue into the request's buffer. If it fails, it may still have
// results.
func (c *conn) readComputed(ctx context.Context, keys [][]byte) (results []kvd.Result, err error) {
	if err := c.bind(ctx); err != nil {
		return nil, err
	}
	// The queue is asked first, because a value leaves it only after the cluster has it. But a value of the cluster
	// takes precedence, because the queued one will not replace it.
	queued := c.backend.computed.queue.GetMany(keys)
	err = c.computed.limit.runOn(ctx, c.backend, func(ctx context.Context) error {
		if err := c.selectRevision(ctx); err != nil {
			return err
		}
		results = c.getComputed(ctx, keys)
		return firstFailure(results)
	})
	if queued != nil && results != nil {
		fillMisses(results, queued, c.destination())
	}
	return results, err
}

// getComputed gets values from the cluster. It reads a value in several steps if it exceeds lookupBytes, and Python
// has asked for it alone and with enough room.
func (c *conn) getComputed(ctx context.Context, keys [][]byte) []kvd.Result {
	dst := c.destination()
	opts := []core.ReadOption{core.WithConsistency(c.req.consistency), core.Uncounted()}
	results := c.client.GetMany(ctx, core.Items(keys...), dst[:min(len(dst), lookupBytes)], opts...)
	if len(keys) == 1 && len(dst) > lookupBytes && errors.Is(results[0].Err, kvd.ErrTooSmall) {
		results[0].Value.Data, results[0].Err = c.readLarge(ctx, keys[0], dst, opts)
	}
	return results
}

func (c *conn) readLarge(ctx context.Context, key, dst []byte, opts []core.ReadOption) ([]byte, error) {
	r, err := c.client.Open(ctx, key, opts...)
	if err != nil {
		return nil, err
	}
	defer func() { _ = r.Close() }() // never fails
	size := int(r.Info().Size)
	if size > len(dst) {
		return nil, &kvd.TooSmallError{Size: size}
	}
	var offset int64
	for block := range slices.Chunk(dst[:size], lookupBytes) {
		c.advance()
		if _, err := r.ReadAtContext(ctx, block, offset); err != nil {
			return nil, err
		}
		offset += int64(len(block))
	}
	return dst[:size], nil
}

// fillMisses gives each miss its queued value, if it has one. It copies those behind the other values in dst.
func fillMisses(results []kvd.Result, queued [][]byte, dst []byte) {
	end := 0
	for _, r := range results {
		end = max(end, r.Offset+len(r.Value.Data))
	}
	for i, value := range queued {
		switch {
		case value == nil || !isMiss(results[i].Err):
		case len(value) > len(dst)-end:
			results[i].Err = &kvd.TooSmallError{Size: len(value)}
		default:
			results[i] = kvd.Result{Value: kvd.Value{Data: value}, Offset: end}
			end += copy(dst[end:], value)
		}
	}
}

// isMiss reports whether a get has found no value, or one that vanished while it was read.
func isMiss(err error) bool { return errors.Is(err, kvd.ErrNotFound) || errors.Is(err, kvd.ErrChanged) }

// firstFailure returns the error of the first get that has not learned whether its key has a value.
func firstFailure(results []kvd.Result) error {
	for i := range results {
		if err := results[i].Err; err != nil && !isMiss(err) && !errors.Is(err, kvd.ErrTooSmall) {
			return err
		}
	}
	return nil
}

// drain waits until the queued values are stored or discarded.
func (c *conn) drain(ctx context.Context) error {
	if !c.rebind() {
		return nil
	}
	return c.backend.computed.queue.Flush(ctx)
}

// computedStats is like stats for a Python client that has no other connection. While the cluster is down and the
// agent has never reached it, the result has only the number of bypassed values.
func (c *conn) computedStats(ctx context.Context) error {
	c.computed.limit = stallLimit{}
	if !c.breaker.isDown.Load() {
		if err := c.bindOrTrip(ctx); err != nil {
			return err
		}
	}
	if !c.rebind() {
		c.resp.Result = map[string]any{"bypassed": c.breaker.bypassed.Load()}
		return nil
	}
	if err := c.drain(ctx); err != nil {
		return err
	}
	return c.stats(ctx)
}
