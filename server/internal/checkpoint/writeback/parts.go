package writeback

import (
	"context"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// A remote node gets partTimeout, plus timePerMiB for each MiB, to upload a part. That is long,
	// because all nodes may be sharing a slow link to the origin. A slow node is usually replaced
	// much sooner; see senders.isStraggler.
	partTimeout = 30 * time.Second
	timePerMiB  = 4 * time.Second
	// maxYield limits how long the upload of a part yields to writers. While clients are writing,
	// uploads get bandwidth in proportion to the bytes that the node receives. Without the limit,
	// writers that are stuck on a hung drive would therefore stop all uploads.
	maxYield = 5 * time.Second
)

// holdersOf returns the nodes that should upload the bytes of m to the origin: those that hold more
// than half as many of its chunks as the node that holds the most.
func holdersOf(shard *fsm.Shard, m layout.Manifest) ([]uint64, error) {
	held := map[uint64]int64{} // the number of m's chunks that each node holds
	var most int64
	for _, e := range m.Slice(0, m.Size) {
		first, end := fsm.ChunkRange(e)
		records, err := shard.Pieces(e.ID, first, end-first)
		if err != nil {
			return nil, err
		}
		for _, p := range records {
			for _, node := range pieces.SyncedHolders(p) {
				held[node] += min(end, fsm.EndChunk(p)) - max(first, p.GetFirstChunk())
				most = max(most, held[node])
			}
		}
	}
	maps.DeleteFunc(held, func(_ uint64, chunks int64) bool { return 2*chunks <= most })
	return slices.Sorted(maps.Keys(held)), nil
}

// sendPartFrom has a node send a part of a multipart upload to the origin, and returns the tag
// (ETag) that the origin gave it.
func (s *Service) sendPartFrom(
	ctx context.Context, node uint64, req *kvdv1.SendPartRequest, size int64,
) (string, error) {
	if node == s.cfg.NodeID {
		return s.sendPart(ctx, req)
	}
	conn := s.cfg.Dialer.ConnTo(node)
	ctx, cancel := context.WithTimeout(ctx, partTimeout+time.Duration(size>>20)*timePerMiB)
	defer cancel()
	resp, err := kvdv1.NewWriteBackClient(conn).SendPart(ctx, req)
	return resp.GetTag(), err
}

// SendPart implements kvdv1.WriteBackServer. It uploads one part of a multipart upload for the
// leader of a queue.
func (s *Service) SendPart(ctx context.Context, req *kvdv1.SendPartRequest) (*kvdv1.SendPartResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.accepting, cancel)()
	tag, err := s.sendPart(ctx, req)
	return &kvdv1.SendPartResponse{Tag: tag}, readthrough.ToStatus(err)
}

// sendPart reads a part of a multipart upload from its holders, uploads it to the origin, and
// returns the tag (ETag) that the origin gave it.
func (s *Service) sendPart(ctx context.Context, req *kvdv1.SendPartRequest) (tag string, err error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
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
	s.yieldToWriters(ctx, m.Size)
	source := valueRange{
		reader:    s.cfg.Reader,
		origin:    o,
		namespace: ns.GetId(),
		key:       req.GetKey(),
		offset:    req.GetOffset(),
		manifest:  m,
		uploaded:  req.GetUploaded(),
	}
	upload := origin.Upload{Key: req.GetKey(), ID: req.GetUploadId()}
	part := origin.Part{Number: int(req.GetNumber()), Offset: req.GetOffset()}
	part, err = o.PutPartFrom(ctx, upload, part, source.partSource())
	return part.Tag, err
}

// yieldToWriters delays an upload to the origin by up to maxYield while this node is receiving data
// from clients. A job waits for its writes to the cluster, but not for their upload. Without the
// delay, uploading a checkpoint's first files would slow the writes of its last files.
func (s *Service) yieldToWriters(ctx context.Context, size int64) {
	ctx, cancel := context.WithTimeout(ctx, maxYield)
	defer cancel()
	s.cfg.Holder.YieldToWriters(ctx, size)
}
