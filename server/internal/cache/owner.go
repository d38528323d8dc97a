package cache

import (
	"context"
	"errors"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// DescribeAtOwner returns the description of an unlisted key that clients get: the one that its owner
// has cached, or else the origin's. The version is empty if the key does not exist. If the owner fails,
// this node answers. DescribeAtOwner performs no authorization.
func (s *Service) DescribeAtOwner(ctx context.Context, ns *kvdv1.NamespaceInfo, key string, invalidations uint64) (layout.Description, error) {
	st, err := s.store(ns)
	if err != nil {
		return layout.Description{}, err
	}
	wanted := &kvdv1.DescribeRequest_Key{Key: []byte(key)}
	members, _ := s.cfg.Members()
	if owner := Owner(members, st.scope.Placement(wanted.Key, 0)); owner != s.cfg.NodeID {
		req := &kvdv1.DescribeRequest{NamespaceId: ns.GetId(), Keys: []*kvdv1.DescribeRequest_Key{wanted}, Invalidations: invalidations}
		if r, err := s.describeAt(ctx, owner, req); err == nil && r.GetError() == nil {
			return layout.Description{Size: r.GetSize(), ModTime: r.GetModifiedUnixMs(), Version: string(r.GetVersion())}, nil
		}
	}
	if err := s.catchUp(ctx, st, invalidations); err != nil {
		return layout.Description{}, err
	}
	d, err := st.describe(ctx, wanted, describeOptions{})
	if errors.Is(err, origin.ErrNotFound) {
		return layout.Description{}, nil
	}
	return d, err
}

// Owner returns the node that clients ask for the chunks with a placement, or zero if there are no nodes.
func Owner(nodes []*kvdv1.Member, placement layout.KeyHash) (owner uint64) {
	best := 0.0
	for _, node := range nodes {
		if score := placement.Score(node.GetCacheId(), node.GetCacheWeight()); score > best {
			owner = node.GetNodeId()
			best = score
		}
	}
	return owner
}

// describeAt sends a request for one key to another node.
func (s *Service) describeAt(ctx context.Context, node uint64, req *kvdv1.DescribeRequest) (*kvdv1.DescribeResponse_Result, error) {
	conn, err := s.cfg.Dial(raft.NodeID(node))
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watchdog := time.AfterFunc(maxSilence, cancel)
	defer watchdog.Stop()
	stream, err := kvdv1.NewCacheClient(conn).Describe(ctx, req)
	if err != nil {
		return nil, err
	}
	for {
		resp, err := stream.Recv()
		switch {
		case err != nil:
			return nil, err
		case len(resp.GetResults()) == 1:
			return resp.GetResults()[0], nil
		case resp.GetDone():
			return nil, rpcerr.Invalid("node %d described %d keys instead of one", node, len(resp.GetResults()))
		}
		watchdog.Reset(maxSilence)
	}
}
