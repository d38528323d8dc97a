package session

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// A client can read all the memory of its namespace, so its token must grant the whole of that. A narrower
// token may still cover the client's URL, which another namespace then serves. The client cannot move there,
// because its keys, blobs and locks belong to the first. Its front end can dial a new client, as it does after
// a crash, and a GrantWatch says when.

// A GrantWatch follows the changes of a client's grants.
type GrantWatch struct {
	// Ending is done once the token file has a token with which another namespace serves the client's URL. The
	// client keeps using the previous token while that is valid, so that writes in progress can finish.
	Ending context.Context
	// Ended is done once only another namespace can serve the URL. The client's calls then wait until it is closed.
	Ended context.Context
}

var errGrantsChanged = errors.New("the token's grants have changed, so another namespace serves the URL")

type grantWatcher struct {
	c       *connector
	ended   context.Context
	end     context.CancelCauseFunc
	warnEnd context.CancelFunc // cancels GrantWatch.Ending
}

// WatchGrants starts to follow the client's grants, until it is closed. It must be called at most once.
func (c *Cluster) WatchGrants() GrantWatch {
	ending, warnEnd := context.WithCancel(context.Background())
	ended, end := context.WithCancelCause(context.Background())
	w := &grantWatcher{c: c.connector, ended: ended, end: end, warnEnd: warnEnd}
	c.Renewal().OnDenial(w.awaitsDenial)
	if c.cfg.TokenFile != "" && objecturl.Is(c.cfg.Namespace) {
		c.connector.pool.HoldToken()
		c.tasks.Go(w.checkTokens)
	}
	return GrantWatch{Ending: ending, Ended: ended}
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

// awaitsDenial reports whether a request that the node at addr has denied should be repeated. That is never so
// if the denial concerns only the request, and not the whole client.
func (w *grantWatcher) awaitsDenial(ctx context.Context, addr string, denial error) bool {
	if w.ended.Err() != nil {
		return true
	}
	switch w.probe(ctx, addr) {
	case accessSameNamespace:
		return false
	case accessNone:
		if next := w.c.pool.NextToken(); next != "" {
			w.c.pool.UseToken(next)
			return true
		}
		return w.c.pool.Renewal.AwaitsGrant(denial)
	case accessOtherNamespace:
		w.end(errGrantsChanged)
	}
	return true
}

// probe asks the node at addr what the token lets the client use.
func (w *grantWatcher) probe(ctx context.Context, addr string, opts ...grpc.CallOption) access {
	req := w.c.sessionRequest()
	opened, err := w.trySession(ctx, addr, req, opts)
	lostReads := w.c.Namespace().OneSided && !opened.GetOneSided() // a grant to write opens a session too
	switch {
	case err == nil && !lostReads:
		return accessSameNamespace
	case err != nil && !conn.Permanent(err):
		return accessUnknown
	case !objecturl.Is(w.c.cfg.Namespace):
		return accessNone
	}
	// A request to write would be refused, because this client's own sessions still use the directory.
	req = &kvdv1.OpenSessionRequest{
		Url:           w.c.cfg.Namespace,
		LayoutVersion: req.GetLayoutVersion(),
		ClientName:    req.GetClientName(),
	}
	opened, err = w.trySession(ctx, addr, req, opts)
	switch {
	case err == nil && opened.GetOrigin() != w.c.Namespace().Origin:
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
