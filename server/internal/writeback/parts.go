package writeback

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/nodehealth"
	"github.com/kvd-io/kvd/internal/protoalias"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/internal/chunks"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// partsPerNode is the number of a namespace's parts that one node has in flight. maxParts limits
	// those of one value in the whole cluster.
	partsPerNode = 8
	maxParts     = 256

	// A node gets partTimeout and a second per MiB to upload a part.
	partTimeout = 15 * time.Second
)

// senders shares the parts of a namespace among the nodes, so that the upload is not limited by one
// node's network link. Consecutive chunks are in different shards, so in a large cluster no node holds
// much more of a part than any other.
type senders struct {
	self   uint64
	nodes  func() []uint64   // those that are connected, and this one
	health *nodehealth.Table // shared with the node's readers
	// failures is not shared, because a node that cannot write to this origin may still serve reads.
	failures nodehealth.Table

	freed syncutil.Notifier
	mu    sync.Mutex
	busy  map[uint64]int
}

func newSenders(self uint64, nodes func() []uint64, health *nodehealth.Table) *senders {
	return &senders{self: self, nodes: nodes, health: health, busy: map[uint64]int{}}
}

// do calls send for the least busy node, once one has room. If another node fails, this one tries too,
// so that an error is never that of a single peer.
func (s *senders) do(ctx context.Context, send func(node uint64) error) error {
	node, err := s.acquire(ctx)
	if err != nil {
		return err
	}
	defer s.release(node)
	err = send(node)
	if err == nil || node == s.self || ctx.Err() != nil {
		return err
	}
	if err := send(s.self); err != nil {
		return err // the origin or the value is at fault
	}
	s.failures.Of(node).Fail()
	return nil
}

func (s *senders) acquire(ctx context.Context) (node uint64, err error) {
	for {
		freed := s.freed.Changed()
		if node := s.tryAcquire(); node != 0 {
			return node, nil
		}
		select {
		case <-freed:
		case <-ctx.Done():
			return 0, ctx.Err()
		}
	}
}

func (s *senders) tryAcquire() (best uint64) {
	nodes := s.nodes()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, node := range nodes {
		health := max(s.health.Of(node).State(), s.failures.Of(node).State())
		usable := s.busy[node] < partsPerNode && health == nodehealth.Healthy
		if usable && (best == 0 || s.busy[node] < s.busy[best]) {
			best = node
		}
	}
	if best != 0 {
		s.busy[best]++
	}
	return best
}

func (s *senders) release(node uint64) {
	s.mu.Lock()
	s.busy[node]--
	s.mu.Unlock()
	s.freed.Notify()
}

// sendPartFrom has a node upload a part, and returns the part's tag.
func (s *Service) sendPartFrom(
	ctx context.Context, node uint64, req *kvdv1.SendPartRequest, size int64,
) (string, error) {
	if node == s.cfg.NodeID {
		return s.sendPart(ctx, req)
	}
	conn, err := s.cfg.Dial(raft.NodeID(node))
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(ctx, partTimeout+time.Duration(size>>20)*time.Second)
	defer cancel()
	resp, err := kvdv1.NewWriteBackClient(conn).SendPart(ctx, req)
	return resp.GetTag(), err
}

// SendPart implements kvdv1.WriteBackServer.
func (s *Service) SendPart(ctx context.Context, req *kvdv1.SendPartRequest) (*kvdv1.SendPartResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.accepting, cancel)()
	tag, err := s.sendPart(ctx, req)
	return &kvdv1.SendPartResponse{Tag: tag}, cache.ToStatus(err)
}

func (s *Service) sendPart(ctx context.Context, req *kvdv1.SendPartRequest) (tag string, err error) {
	ns, err := s.cfg.Directory.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return "", err
	}
	m, err := layout.DecodeManifest(req.GetManifest())
	if err != nil {
		return "", rpcerr.Invalid("%v", err)
	}
	o, err := s.origin(ns)
	if err != nil {
		return "", err
	}
	release, err := o.Reserve(ctx, int(m.Size))
	if err != nil {
		return "", err
	}
	defer release()
	data := protoalias.Buffers.Get(int(m.Size))
	defer protoalias.Buffers.Put(data)
	if err := s.read(ctx, ns.GetId(), m, *data); err != nil {
		return "", err
	}
	upload := origin.Upload{Key: req.GetKey(), ID: req.GetUploadId()}
	part, err := o.PutPart(ctx, upload, origin.Part{Number: int(req.GetNumber()), Offset: req.GetOffset()}, *data)
	return part.Tag, err
}

// read fills dst with a large value.
func (s *Service) read(ctx context.Context, namespace uint32, m layout.Manifest, dst []byte) error {
	err := s.cfg.Chunks.ReadValue(ctx, namespace, m, 0, dst)
	if errors.Is(err, chunks.ErrMissing) {
		return fmt.Errorf("%w: %w", fsm.ErrValueLost, err)
	}
	return err
}
