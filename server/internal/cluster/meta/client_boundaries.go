package meta

import (
	"context"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// A Releaser makes namespaces give up directories. ownership.Service implements it.
type Releaser interface {
	// ReleaseDir returns nil once ns owns no key in dir, or else a status error that says what is in the way.
	ReleaseDir(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error
}

// Boundaries returns the boundaries that this node knows, which may be stale.
func (c *Client) Boundaries() Boundaries { return c.Namespaces.boundaries(c.Tokens.Infos()) }

// LatestBoundaries is like [Client.Boundaries], but first tries briefly to catch up with the leader. It reports
// whether that has succeeded.
func (c *Client) LatestBoundaries(ctx context.Context) (b Boundaries, confirmed bool) {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	err := c.CatchUp(ctx)
	return c.Boundaries(), err == nil
}

// prepareBoundaries has the directories released that a change of the boundaries needs. It runs on the node that
// has received the client's request. The state machine checks the change again, and has the last word.
func (c *Client) prepareBoundaries(ctx context.Context, r Releaser, change func(Boundaries) Boundaries) error {
	if IsForwarded(ctx) {
		return nil
	}
	if err := c.CatchUp(ctx); err != nil {
		return err
	}
	expired := c.Tokens.Expired(c.Clock.Now())
	isExpired := func(t *kvdv1.TokenInfo) bool { return slices.Contains(expired, t.GetId()) }
	current := c.Namespaces.boundaries(slices.DeleteFunc(c.Tokens.Infos(), isExpired))
	conflict := current.checkChange(change(current))
	if conflict == nil {
		return nil
	}
	if conflict.nesting != nil {
		return errConflict(conflict)
	}
	for _, owned := range conflict.unreleased {
		if err := r.ReleaseDir(ctx, owned.namespace, owned.dir); err != nil {
			return err
		}
	}
	return nil
}

// errConflict names other tenants' grants, so it is only for operators.
func errConflict(c *conflict) error {
	n := c.nesting
	if n == nil {
		owned := c.unreleased[0]
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond,
			"a client has just begun to write to %s%s; try again once it has closed", owned.namespace.GetOrigin(), owned.dir)
	}
	outer := min(n.added.url, n.other.url)
	inner := max(n.added.url, n.other.url)
	same := "use " + outer + " for both"
	siblings := fmt.Sprintf("use %s and the directories beside it instead of %s", inner, outer)
	const rule = "but the URLs of grants and namespaces must be equal or disjoint"
	switch {
	case !n.otherExists:
		return rpcerr.Invalid("%s lies inside %s, %s; %s, or %s", inner, outer, rule, same, siblings)
	case n.added.url == inner:
		return rpcerr.Invalid("%s lies inside %v, %s; %s. Or first %s, and then %s",
			inner, n.other, rule, same, n.other.removal(), siblings)
	}
	return rpcerr.Invalid("%s contains %v, %s; %s. Or first %s, and then %s",
		outer, n.other, rule, siblings, n.other.removal(), same)
}
