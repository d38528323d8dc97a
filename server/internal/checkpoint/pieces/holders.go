package pieces

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	pollTimeout    = 2 * time.Second
	prepareTimeout = 5 * time.Second
	// confirmTimeout is how long a node may take to sync its file of a piece before another node is
	// given the data instead.
	confirmTimeout = 10 * time.Second
	pullTimeout    = 2 * time.Minute
)

// holders sends the Manager's requests to holders, and records the outcomes in the node's health
// table. It polls the holders instead of relying on gossip, because repair must know whether this
// node can reach a holder, and whether the holder has restarted.
type holders struct {
	cfg *ManagerConfig

	mu sync.Mutex
	// generations maps a node's ID to the generation number in its latest answer to a poll. A node
	// changes that number when it restarts or finds a damaged copy, so a new number means that the
	// node may have lost data.
	generations map[uint64]uint64
}

func newHolders(cfg *ManagerConfig) *holders {
	return &holders{cfg: cfg, generations: map[uint64]uint64{}}
}

func (h *holders) generation(node uint64) uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.generations[node]
}

// forgetUnless drops what is known about the nodes that are no longer members.
func (h *holders) forgetUnless(isMember func(node uint64) bool) {
	h.cfg.Health.RetainHolders(isMember)
	h.mu.Lock()
	defer h.mu.Unlock()
	maps.DeleteFunc(h.generations, func(node, _ uint64) bool { return !isMember(node) })
}

// call sends a request of the Copies service to a node. It invokes method over gRPC, or calls
// handler directly if the node is this one.
func call[Req, Resp any](
	ctx context.Context, cfg *ManagerConfig, node uint64, timeout time.Duration,
	method string, req *Req, handler func(kvdv1.CopiesServer, context.Context, *Req) (*Resp, error),
) (*Resp, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if node == cfg.NodeID {
		return handler(cfg.Holder, ctx, req)
	}
	conn := cfg.Dialer.ConnTo(node)
	resp := new(Resp)
	return resp, conn.Invoke(ctx, method, req, resp)
}

// poll sends a node a Confirm request without copies. It records whether the node answered, whether
// the node is about to stop, and the node's generation, a number that changes when it may have lost
// files.
func (h *holders) poll(ctx context.Context, node uint64, notices noticeSet) (*kvdv1.ConfirmCopiesResponse, error) {
	sent := time.Now()
	resp, err := h.sendConfirm(ctx, node, pollTimeout, notices, nil)
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if err != nil {
		h.cfg.Health.PollFailed(node, h.cfg.Clock.Now())
		return nil, err
	}
	h.mu.Lock()
	h.generations[node] = resp.GetGeneration()
	h.mu.Unlock()
	h.cfg.Health.PollAnswered(node, peerhealth.ShutdownState(resp.GetShuttingDown(), resp.GetStopping()), sent)
	return resp, nil
}

// penalize records in the health table that a request to a node has failed with err. It does
// nothing if err is nil or if the caller has canceled the request.
func (h *holders) penalize(ctx context.Context, node uint64, err error) {
	if err != nil && ctx.Err() == nil {
		h.cfg.Health.Penalize(node, h.cfg.Clock.Now())
	}
}

// prepare has the node that is to store c create an empty file, to which only the client named owner
// may write.
func (h *holders) prepare(ctx context.Context, p *kvdv1.Piece, c *kvdv1.PieceCopy, owner string) error {
	req := &kvdv1.PrepareCopyRequest{Assignment: &kvdv1.Assignment{Piece: p, CopyId: c.GetId()}, Owner: owner}
	return h.sendPrepare(ctx, c.GetNodeId(), req)
}

// checkRoom asks the node that is to store c whether prepare would succeed. blocked says that the
// uploads of the piece's writer are blocked.
func (h *holders) checkRoom(ctx context.Context, p *kvdv1.Piece, c *kvdv1.PieceCopy, blocked bool) error {
	req := &kvdv1.PrepareCopyRequest{Assignment: &kvdv1.Assignment{Piece: p, CopyId: c.GetId()}, DryRun: true}
	req.UploadsBlocked = blocked
	return h.sendPrepare(ctx, c.GetNodeId(), req)
}

func (h *holders) sendPrepare(ctx context.Context, node uint64, req *kvdv1.PrepareCopyRequest) error {
	_, err := call(ctx, h.cfg, node, prepareTimeout, kvdv1.Copies_Prepare_FullMethodName, req, kvdv1.CopiesServer.Prepare)
	// A node that has no room for a blocked writer is still a good place for the others.
	if !req.GetUploadsBlocked() {
		h.penalize(ctx, node, err)
	}
	return err
}

// confirm asks a node to sync the given copies to its drives, and reports for each whether it is
// complete and durable.
func (h *holders) confirm(
	ctx context.Context, node uint64, notices noticeSet, copies ...*kvdv1.Assignment,
) (*kvdv1.ConfirmCopiesResponse, error) {
	resp, err := h.sendConfirm(ctx, node, confirmTimeout, notices, copies)
	if err == nil && len(resp.GetSynced()) != len(copies) {
		err = rpcerr.Invalid("node %d answered for %d of %d copies", node, len(resp.GetSynced()), len(copies))
	}
	h.penalize(ctx, node, err)
	if err != nil {
		return nil, err
	}
	return resp, nil
}

// sendConfirm sends a Confirm request, and tells the senders of the notices if the node answers.
func (h *holders) sendConfirm(
	ctx context.Context, node uint64, timeout time.Duration, notices noticeSet, copies []*kvdv1.Assignment,
) (*kvdv1.ConfirmCopiesResponse, error) {
	req := &kvdv1.ConfirmCopiesRequest{Assignments: copies, Notices: slices.Collect(maps.Values(notices))}
	resp, err := call(ctx, h.cfg, node, timeout, kvdv1.Copies_Confirm_FullMethodName, req, kvdv1.CopiesServer.Confirm)
	if err != nil {
		return nil, err
	}
	for l, notice := range notices {
		l.notices.recordAnswer(node, notice)
	}
	return resp, nil
}

// pull has the node that is to store c read the piece from the nodes that have it, and sync it. A
// failure does not penalize the node, because the nodes that it reads from may be at fault.
func (h *holders) pull(ctx context.Context, p *kvdv1.Piece, c *kvdv1.PieceCopy) error {
	_, err := call(ctx, h.cfg, c.GetNodeId(), pullTimeout,
		kvdv1.Copies_Pull_FullMethodName, &kvdv1.Assignment{Piece: p, CopyId: c.GetId()}, kvdv1.CopiesServer.Pull)
	return err
}

// concurrently calls f for all items at once, and waits for the calls.
func concurrently[T any](items []T, f func(i int, item T)) {
	var calls sync.WaitGroup
	for i, item := range items {
		calls.Go(func() { f(i, item) })
	}
	calls.Wait()
}

func sortedKeys[V any](byNode map[uint64]V) []uint64 { return slices.Sorted(maps.Keys(byNode)) }
