package origin

import (
	"context"
	"errors"
	"iter"
	"time"
)

// These methods serve package direct, which changes an origin for a client that has no cluster. Unlike the
// others, those that write also accept hidden keys.

// UseWithoutCluster prepares an origin for package direct. Call it before any other method.
func (o *Origin) UseWithoutCluster() {
	if dir, ok := o.driver.(FileSystem); ok {
		dir.UseWithoutCluster()
	}
	// The client's window limits the uploads. A wait for the throttle would count as a lack of progress.
	o.partitions.base.throttles[writeRequest].limit = maxConcurrency
}

// Location returns the place of the origin in its bucket.
func (o *Origin) Location() Location { return o.location }

// Lifetime returns a context that ends when the origin is closed.
func (o *Origin) Lifetime() context.Context { return o.monitor.ctx }

// KeepsParts reports whether an upload can be completed more than once.
func (o *Origin) KeepsParts() bool {
	_, assembles := o.driver.(Assembler)
	return assembles
}

// PutContent is like Put for bytes that need not be in memory.
func (o *Origin) PutContent(ctx context.Context, w Write, data Content) (Object, error) {
	obj, err := o.put(ctx, w, data)
	return obj, o.wrap("write", w.Key, err)
}

// TestOverwrite learns whether a bucket refuses to create an existing object again. It passes the request for
// that to run, which must send it and return its error.
func (o *Origin) TestOverwrite(existing Write, run func(send func(context.Context) error) error) {
	again := change{Write: existing, timeout: o.writeTimeouts.start(writeTimeout), send: o.putRequest(InMemory())}
	err := run(func(ctx context.Context) error {
		_, err := o.send(ctx, again)
		return err
	})
	o.mark.overwrite.Store(&overwriteTest{began: time.Now(), refused: errors.Is(err, errRaced)})
}

// ListKept is like List or, for a shallow query, ListDir. It continues the scan in kept, which may be nil.
func (o *Origin) ListKept(ctx context.Context, q Query, kept *KeptScan) iter.Seq2[Object, error] {
	return o.entries(ctx, q.Prefix, o.sortedPages(ctx, q, kept))
}
