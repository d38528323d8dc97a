package session

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// A client cannot move to another namespace, because its keys, blobs and locks belong to the first. It needs
// another if its own was dropped, or if a new grant or named namespace has taken its URL out of the bucket's default
// namespace. To the client, both are a drop.
//
// A denial hides whether a namespace exists, so the client asks what its token can open now. A front end then
// dials a new client, as it does after a crash, and Cluster.WatchDrop says when. Other callers learn of it from
// Cluster.Dropped.

var errNewNamespace = errors.New("another namespace serves the URL now")

// A dropWatcher decides about a client's denials.
type dropWatcher struct {
	c *connector
	// ended is done once the client needs another namespace.
	ended   context.Context
	end     context.CancelCauseFunc
	watched atomic.Bool
}

func newDropWatcher(c *connector) *dropWatcher {
	ended, end := context.WithCancelCause(context.Background())
	return &dropWatcher{c: c, ended: ended, end: end}
}

// WatchDrop returns a context that is done once only another namespace can serve the client's URL. The client's
// calls then wait until it is closed, instead of failing.
func (c *Cluster) WatchDrop() context.Context {
	w := c.connector.drops
	w.watched.Store(true)
	return w.ended
}

// Dropped reports whether only another namespace can serve the client's URL, so that its calls fail with
// conn.ErrDropped. A new client can open that URL. It is false once WatchDrop has been called.
func (c *Cluster) Dropped() bool {
	w := c.connector.drops
	return w.ended.Err() != nil && !w.watched.Load()
}

// endedError returns the error of an attempt to open a session once the client needs another namespace, or nil.
func (w *dropWatcher) endedError() error {
	switch {
	case w.ended.Err() == nil:
		return nil
	case w.watched.Load():
		return fmt.Errorf("%w: %w", kvd.ErrUnavailable, errNewNamespace)
	}
	return conn.ErrDropped
}

// access is what a token lets the client use.
type access int

const (
	accessUnknown access = iota // the node has not said
	accessSameNamespace
	accessOtherNamespace
	accessNone
)

// judge is a conn.DenialFunc. It leaves a denial alone that concerns only the request, and not the whole client.
func (w *dropWatcher) judge(ctx context.Context, addr string, denial error) conn.Verdict {
	watched := w.watched.Load()
	if !watched && w.c.Namespace().Origin == "" { // nothing can replace it
		return conn.Fail
	}
	found := accessOtherNamespace
	if w.ended.Err() == nil {
		found = w.probe(ctx, addr)
	}
	switch {
	case found == accessOtherNamespace && !watched:
		w.end(errNewNamespace)
		return conn.Fence
	case found == accessUnknown:
		return conn.Await
	case found == accessSameNamespace, !watched:
		return conn.Fail
	case found == accessNone:
		if !w.c.pool.Renewal.AwaitsAccess(denial) {
			return conn.Fail
		}
	default:
		w.end(errNewNamespace)
	}
	return conn.Await
}

// replaces reports whether a session shows that ns was dropped. An origin has at most one namespace, and
// IDs only grow. A namespace that evicts promises to keep nothing, so a front end may go on with the next one of its
// name, provided that the next one evicts too.
func (w *dropWatcher) replaces(opened *kvdv1.SessionOpened, ns *Namespace) bool {
	if opened.GetNamespaceId() <= ns.ID {
		return false
	}
	if ns.Origin == "" {
		return ns.Evicts && opened.GetEvict() && w.watched.Load()
	}
	return opened.GetOrigin() == ns.Origin
}

// probe asks the node at addr what the token lets the client use.
func (w *dropWatcher) probe(ctx context.Context, addr string) access {
	ns := w.c.Namespace()
	req := w.c.sessionRequest()
	opened, err := w.trySession(ctx, addr, req)
	lostReads := ns.OneSided && !opened.GetOneSided() // a grant to write opens a session too
	switch {
	case w.replaces(opened, ns):
		return accessOtherNamespace
	case err == nil && opened.GetNamespaceId() == ns.ID && !lostReads:
		return accessSameNamespace
	case err != nil && !conn.Permanent(err):
		return accessUnknown
	case !objecturl.Is(w.c.cfg.Namespace):
		return accessNone
	case errors.Is(err, kvd.ErrUnknownNamespace):
		return accessOtherNamespace
	}
	// Even a writer asks only to read, which is all that it could do in another namespace.
	req = &kvdv1.OpenSessionRequest{
		Url:           w.c.cfg.Namespace,
		LayoutVersion: req.GetLayoutVersion(),
		ClientName:    req.GetClientName(),
	}
	opened, err = w.trySession(ctx, addr, req)
	switch {
	case w.replaces(opened, ns), err == nil && opened.GetOrigin() != ns.Origin:
		return accessOtherNamespace
	case w.c.cfg.Writable && conn.ReasonOf(err) == kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED:
		return accessOtherNamespace // its directory does not exist yet, so only a writer can create it
	case err == nil, conn.Permanent(err):
		return accessNone
	}
	return accessUnknown
}

// trySession opens a session and closes it. It bypasses the Renewal, which would probe again after a denial.
func (w *dropWatcher) trySession(
	ctx context.Context, addr string, req *kvdv1.OpenSessionRequest,
) (*kvdv1.SessionOpened, error) {
	r, err := w.c.pool.Get(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, w.c.RPCTimeout(1))
	defer cancel()
	req.ClusterId = w.c.pool.ClusterID()
	req.OmitMembers = true
	st, err := w.c.startStream(ctx, ctx, r, r.AnyCluster(), req)
	if err != nil {
		return nil, err
	}
	st.stop()
	return st.opened, nil
}
