package session

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// A client cannot move to another namespace, because its keys, blobs and locks belong to the first. It has two
// reasons to need one:
//
//   - Its namespace was dropped, perhaps while it was cut off or had no valid token.
//   - Its new token is narrower. A client can read all the memory of its namespace, so its token must grant the
//     whole of that.
//
// A denial hides whether a namespace exists, so the client asks what its token can open now. A front end then
// dials a new client, as it does after a crash, and a GrantWatch says when. Other callers learn of it from
// Cluster.Dropped.

// A GrantWatch follows the changes of a client's grants.
type GrantWatch struct {
	// Ending is done once the token file has a token with which another namespace serves the client's URL. The
	// client keeps using the previous token while that is valid, so that writes in progress can finish.
	Ending context.Context
	// Ended is done once only another namespace can serve the URL. The client's calls then wait until it is closed.
	Ended context.Context
}

var errNewNamespace = errors.New("the cluster has dropped its cache of the URL, or the token's grants have changed")

// A grantWatcher decides about a client's denials.
type grantWatcher struct {
	c *connector
	// ended is done once the client needs another namespace.
	ended   context.Context
	end     context.CancelCauseFunc
	watched atomic.Bool
	warnEnd context.CancelFunc // cancels GrantWatch.Ending
}

func newGrantWatcher(c *connector) *grantWatcher {
	ended, end := context.WithCancelCause(context.Background())
	return &grantWatcher{c: c, ended: ended, end: end}
}

// WatchGrants starts to follow the client's grants, until it is closed. It must be called at most once.
func (c *Cluster) WatchGrants() GrantWatch {
	w := c.connector.grants
	w.watched.Store(true)
	var ending context.Context
	ending, w.warnEnd = context.WithCancel(context.Background())
	if c.cfg.TokenFile != "" && objecturl.Is(c.cfg.Namespace) {
		c.connector.pool.HoldToken()
		c.tasks.Go(w.checkTokens)
	}
	return GrantWatch{Ending: ending, Ended: w.ended}
}

// Dropped reports whether only another namespace can serve the client's URL, so that its calls fail with
// conn.ErrDropped. A new client can open that URL.
// It is false for a client with a GrantWatch.
func (c *Cluster) Dropped() bool {
	w := c.connector.grants
	return w.ended.Err() != nil && !w.watched.Load()
}

// endedError returns the error of an attempt to open a session once the client needs another namespace, or nil.
func (w *grantWatcher) endedError() error {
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

// checkTokens tries each new token in the token file before the client uses it.
func (w *grantWatcher) checkTokens() {
	c := w.c
	refused := "" // the latest token that is known not to open the namespace
	for turn := 0; syncutil.Sleep(c.ctx, conn.TokenCheckInterval); turn++ {
		token := c.pool.NextToken()
		if token == "" || token == refused {
			continue
		}
		sessions := c.members.Sessions()
		if len(sessions) == 0 {
			continue
		}
		switch w.probe(c.ctx, sessions[turn%len(sessions)].remote.Addr, c.pool.WithToken(token)) {
		case accessSameNamespace:
			c.pool.UseToken(token)
		case accessOtherNamespace:
			refused = token
			w.warnEnd()
		case accessNone:
			refused = token
			c.cfg.Logger.Warn("the new token does not grant the URL; using the previous one while that is valid",
				"file", c.cfg.TokenFile, "url", c.cfg.Namespace)
		}
	}
}

// judge is a conn.DenialFunc. It leaves a denial alone that concerns only the request, and not the whole client.
func (w *grantWatcher) judge(ctx context.Context, addr string, denial error) conn.Verdict {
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
		if next := w.c.pool.NextToken(); next != "" {
			w.c.pool.UseToken(next)
		} else if !errors.Is(denial, kvd.ErrDenied) || !w.c.pool.Renewal.AwaitsGrant(denial) {
			return conn.Fail
		}
	default:
		w.end(errNewNamespace)
	}
	return conn.Await
}

// replaces reports whether a session shows that ns was dropped. An origin has at most one namespace, and
// IDs only grow.
func replaces(opened *kvdv1.SessionOpened, ns *Namespace) bool {
	return ns.Origin != "" && opened.GetOrigin() == ns.Origin && opened.GetNamespaceId() > ns.ID
}

// probe asks the node at addr what the token lets the client use.
func (w *grantWatcher) probe(ctx context.Context, addr string, opts ...grpc.CallOption) access {
	ns := w.c.Namespace()
	req := w.c.sessionRequest()
	opened, err := w.trySession(ctx, addr, req, opts)
	lostReads := ns.OneSided && !opened.GetOneSided() // a grant to write opens a session too
	switch {
	case replaces(opened, ns):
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
	// A request to write would be refused, because this client's own sessions still use the directory.
	req = &kvdv1.OpenSessionRequest{
		Url:           w.c.cfg.Namespace,
		LayoutVersion: req.GetLayoutVersion(),
		ClientName:    req.GetClientName(),
	}
	opened, err = w.trySession(ctx, addr, req, opts)
	switch {
	case replaces(opened, ns), err == nil && opened.GetOrigin() != ns.Origin:
		return accessOtherNamespace
	case w.c.cfg.Writable && conn.ReasonOf(err) == kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED:
		return accessOtherNamespace // its directory does not exist yet, so only a writer can create it
	case err == nil, conn.Permanent(err):
		return accessNone
	}
	return accessUnknown
}

// trySession opens a session and closes it. It bypasses the Renewal, which would probe again after a denial.
func (w *grantWatcher) trySession(
	ctx context.Context, addr string, req *kvdv1.OpenSessionRequest, opts []grpc.CallOption,
) (*kvdv1.SessionOpened, error) {
	r, err := w.c.pool.Get(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, w.c.RPCTimeout(1))
	defer cancel()
	req.ClusterId = w.c.pool.ClusterID()
	req.OmitMembers = true
	st, err := w.c.startStream(ctx, ctx, r, r.AnyCluster(), req, opts...)
	if err != nil {
		return nil, err
	}
	st.stop()
	return st.opened, nil
}
