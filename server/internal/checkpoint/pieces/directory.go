package pieces

import (
	"context"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/store/replica"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// maxLocated limits the pieces in a response to Locate.
	maxLocated = 1024
	// reportTimeout is short, because a node reports to one shard after another and soon does so again.
	reportTimeout = 2 * time.Second
)

// A Directory lets any node consult the records of pieces. Errors are status errors.
type Directory struct {
	Router *router.Router
	Local  kvdv1.PiecesServer // this node's Keeper
}

// Locate sends Pieces.Locate to the leader of the upload's shard, or to any replica if it allows that.
func (d *Directory) Locate(ctx context.Context, req *kvdv1.LocatePiecesRequest) (*kvdv1.LocatePiecesResponse, error) {
	id, err := parsePieceID(req)
	if err != nil {
		return nil, err
	}
	route := router.Route{Shard: id.upload.Shard()}
	return router.Call(ctx, d.Router, route, kvdv1.Pieces_Locate_FullMethodName, req, d.Local.Locate)
}

// Report sends Pieces.Report to the leader of the request's shard.
func (d *Directory) Report(ctx context.Context, req *kvdv1.ReportCopiesRequest) (*kvdv1.ReportCopiesResponse, error) {
	route := router.Route{Shard: req.GetShard(), Timeout: reportTimeout}
	return router.Call(ctx, d.Router, route, kvdv1.Pieces_Report_FullMethodName, req, d.Local.Report)
}

// Locate implements kvdv1.PiecesServer.
func (k *Keeper) Locate(ctx context.Context, req *kvdv1.LocatePiecesRequest) (*kvdv1.LocatePiecesResponse, error) {
	id, err := parsePieceID(req)
	if err != nil {
		return nil, err
	}
	shard := id.upload.Shard()
	r := k.cfg.Replicas.Get(shard)
	if r == nil {
		return nil, rpcerr.NoReplica(shard)
	}
	if !req.GetStale() {
		if r, err = k.cfg.Barrier(ctx, shard); err != nil {
			return nil, err
		}
	}
	pieces, err := r.Pieces(id.upload, id.first, min(req.GetChunks(), maxLocated*layout.PieceChunks))
	if err := checkRead(r, err); err != nil {
		return nil, err
	}
	pieces = slices.DeleteFunc(pieces, func(p *kvdv1.Piece) bool { return p.GetNamespaceId() != req.GetNamespaceId() })
	resp := &kvdv1.LocatePiecesResponse{Pieces: pieces[:min(len(pieces), maxLocated)]}
	if req.GetStale() {
		return resp, nil // only a leader polls the holders
	}
	v := k.view()
	mayReturn := func(m *member) bool { return v.health[m.GetNodeId()] != dead }
	for _, p := range resp.Pieces {
		abandoned := v.condition(p) >= Unreachable && k.cfg.Abandon != nil && k.cfg.Abandon(ctx, p)
		if abandoned || !slices.ContainsFunc(v.holding(p), mayReturn) {
			resp.Lost = append(resp.Lost, p.GetFirstChunk())
		}
	}
	return resp, nil
}

// checkRead returns a status error unless a read of a replica, which returned err, is valid.
func checkRead(r *replica.Replica, err error) error {
	switch {
	case r.Retired(): // the read may have seen a partially deleted replica
		return rpcerr.NoReplica(r.Number)
	case err != nil:
		return rpcerr.FromEngine(err)
	}
	return nil
}

// Report implements kvdv1.PiecesServer.
func (k *Keeper) Report(ctx context.Context, req *kvdv1.ReportCopiesRequest) (*kvdv1.ReportCopiesResponse, error) {
	l, err := k.leaderOf(req.GetShard())
	if err != nil {
		return nil, err
	}
	// A barrier would wake an idle shard, and a stale read that finds a copy only delays its collection.
	released, err := k.review(l, req)
	if err != nil {
		return nil, err
	}
	if len(released) > 0 && !chaos.Broken(chaos.SweepStale) {
		if _, err := k.cfg.Barrier(ctx, req.GetShard()); err != nil {
			return nil, err
		}
		if released, err = k.review(l, req); err != nil {
			return nil, err
		}
	}
	return &kvdv1.ReportCopiesResponse{Released: released}, nil
}

// review returns the reported copies that are in no piece. It also notes those that their piece cannot
// find elsewhere, as happens when a node returns under a new ID.
func (k *Keeper) review(l *leader, req *kvdv1.ReportCopiesRequest) (released []uint64, err error) {
	v := k.view()
	for _, reported := range req.GetCopies() {
		id, err := parsePieceID(reported)
		if err != nil {
			return nil, err
		}
		if id.upload.Shard() != req.GetShard() {
			return nil, rpcerr.Invalid("upload %x is not in shard %d", id.upload, req.GetShard())
		}
		p, err := l.piece(id)
		if err != nil {
			return nil, err
		}
		i := slices.IndexFunc(p.GetCopies(), func(c *kvdv1.PieceCopy) bool { return c.GetId() == reported.GetId() })
		if i < 0 {
			released = append(released, reported.GetId())
			continue
		}
		c := p.GetCopies()[i]
		if c.GetNodeId() != req.GetNodeId() && (!c.GetSynced() || !v.isMember(c.GetNodeId())) {
			l.addSighting(c.GetId(), req.GetNodeId())
		}
	}
	return released, nil
}
