package meta

import (
	"cmp"
	"context"

	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// A grant on a name would apply to the next namespace of that name, so an operator's drop first removes such
// grants. If the caller dies before the drop, the namespace still exists, and the operator repeats the command.
// A grant cannot be bound to the namespace's ID, because it may be given before the namespace exists. Revoking
// whole tokens would stop jobs that never used the name.
//
// No log entry changes a token that has a secret. The leader therefore revokes the token, and creates it again
// with the same ID, secret and lifetime, and with its other grants. It appends both entries at once, so that they
// reach each replica together. If only the first were committed, the token would stay revoked, which gives
// nobody access.
//
// Creating the token again must not undo an operator's revocation of it. Client.replacing keeps the two apart.

var errTokensChanging = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 20*time.Millisecond,
	"another request is changing tokens; try again")

// RemoveGrants removes all grants on the name of a namespace that can be dropped. A token that has no other
// grant is revoked.
func (c *Client) RemoveGrants(
	ctx context.Context, req *kvdv1.RemoveGrantsRequest,
) (*kvdv1.RemoveGrantsResponse, error) {
	if req.GetNamespaceId() <= defaultNamespaceID {
		return nil, rpcerr.Invalid("the default namespace cannot be dropped; delete its keys instead")
	}
	return Serve(ctx, c, kvdv1.Cluster_RemoveGrants_FullMethodName, req, c.removeGrants)
}

func (c *Client) removeGrants(
	ctx context.Context, req *kvdv1.RemoveGrantsRequest,
) (*kvdv1.RemoveGrantsResponse, error) {
	if !c.replacing.TryLock() {
		return nil, errTokensChanging
	}
	defer c.replacing.Unlock()
	if err := c.Barrier(ctx); err != nil {
		return nil, err
	}
	ns := c.Namespaces.ByID(req.GetNamespaceId())
	if ns == nil { // its name may belong to a new namespace by now
		return nil, errDropped(req.GetNamespaceId())
	}
	if IsUnnamed(ns) { // its name is a URL, and grants on URLs stay
		return &kvdv1.RemoveGrantsResponse{}, nil
	}
	for _, rec := range c.Tokens.Records() {
		if ops := withoutGrant(rec, PreferredName(ns)); len(ops) > 0 {
			if err := c.proposeTogether(ops); err != nil {
				return nil, err
			}
		}
	}
	return &kvdv1.RemoveGrantsResponse{}, nil
}

// withoutGrant returns the changes that remove a token's grant on a name, if it has one.
func withoutGrant(rec *kvdv1.TokenRecord, name string) []*kvdv1.TokenOp {
	isOnName := func(g *kvdv1.Grant) bool { return g.GetNamespace() == name }
	token := Token{rec}
	if !slices.ContainsFunc(rec.GetInfo().GetGrants(), isOnName) {
		return nil
	}
	if token.IsAccount() {
		grant := &kvdv1.GrantAccountRequest{Account: token.Name(), Grants: []*kvdv1.Grant{{Namespace: name}}}
		return []*kvdv1.TokenOp{{Grant: grant}}
	}
	ops := []*kvdv1.TokenOp{{Revoke: token.ID()}}
	reduced := proto.CloneOf(rec)
	reduced.Info.Grants = slices.DeleteFunc(reduced.Info.Grants, isOnName)
	if len(reduced.Info.Grants) > 0 {
		ops = append(ops, &kvdv1.TokenOp{Create: reduced})
	}
	return ops
}

// proposeTogether appends changes of tokens to the log in one step, and waits for all of them. It takes no
// context, because abandoning the second entry of a pair would leave a token revoked. This node must be the leader.
func (c *Client) proposeTogether(ops []*kvdv1.TokenOp) error {
	group, isReplica := c.Group.(*raft.Group)
	if !isReplica {
		return rpcerr.NotLeader(0, c.Group)
	}
	// A node that begins to shut down refuses further proposals, but waits for those that it has admitted.
	if !c.Life.Proposals.Enter() {
		return rpcerr.ErrShuttingDown
	}
	defer c.Life.Proposals.Leave()
	var batch raft.Batch
	results := make(chan error, len(ops))
	done := func(result any, _ uint64, err error) {
		if r, _ := result.(TokenResult); r.conflict != nil {
			results <- errConflict(r.conflict)
		} else {
			results <- rpcerr.FromRaft(err, 0, group)
		}
	}
	for _, op := range ops {
		cmd := &kvdv1.Command{LeaderUnixMs: c.Clock.Now().UnixMilli(), Op: &kvdv1.Command_Token{Token: op}}
		data, err := proto.Marshal(cmd)
		if err != nil {
			return err
		}
		batch.Add(group, done, data)
	}
	batch.Submit()
	var first error
	for range ops {
		first = cmp.Or(first, <-results)
	}
	return first
}
