package admin

import (
	"context"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// RemoveGrants removes the grants on the name of a namespace that is about to be dropped. It returns the tokens
// that had one, each with only that grant. A token keeps its other grants, and is revoked if it has none.
//
// Unless force is set, RemoveGrants changes nothing and returns [kvd.ErrConflict] if [Client.DropNamespace]
// would.
func (a *Client) RemoveGrants(ctx context.Context, name string, force bool) ([]Token, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	ns, err := a.Namespace(ctx, name)
	if err != nil || ns.Name == ns.Origin {
		return nil, err
	}
	tokens, err := a.Tokens(ctx)
	if err != nil {
		return nil, fmt.Errorf("remove grants: %w", err)
	}
	var holders []Token
	for _, t := range tokens {
		t.Grants = slices.DeleteFunc(t.Grants, func(g Grant) bool { return g.Namespace != ns.Name })
		if len(t.Grants) > 0 {
			holders = append(holders, t)
		}
	}
	if len(holders) == 0 {
		return nil, nil
	}
	err = a.callChange(ctx, "remove grants", func(ctx context.Context, r *conn.Remote) error {
		_, err := r.Cluster.RemoveGrants(ctx, &kvdv1.RemoveGrantsRequest{NamespaceId: ns.ID, Force: force})
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	})
	if err != nil {
		return nil, err
	}
	return holders, nil
}
