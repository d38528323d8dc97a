package kv

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/store/replica"
)

// The leader of a writable namespace's queue decides whether a write has room. An upload's chunks go to
// other nodes, so its client reserves room in the upload's record before it sends them.
//
// Writers cannot deadlock: one that holds a reservation waits only for the queue, which empties without
// the help of any writer.

const (
	// dirtyRetryDelay is how long a client waits before it asks for room again.
	dirtyRetryDelay = 100 * time.Millisecond
	// waitingFor is how long after it was told to wait a writer still counts as waiting.
	waitingFor = 5 * time.Second

	// An upload is granted more than it needs, so that it rarely has to ask: an eighth of its size, up to
	// maxSpareBytes, and headStartBytes while a sixteenth of the hard limit has room for that.
	maxSpareBytes  = 256 << 20
	headStartBytes = 16 << 20
)

// room describes the space of a writable namespace. Sizes are in bytes.
type room struct {
	dirtyLimit, hardLimit int64

	dirty   int64 // in the queue
	open    int64 // reserved by open uploads
	pending int64 // granted by log entries that are in flight; open may already include them
	blocked bool  // the queue is not moving
}

// A claim is a write's request for room.
type claim struct {
	bytes int64 // that it needs in addition to those that it has reserved
	size  int64 // of all its chunks
	grows bool  // the write may need more
	begun bool  // the write continues an open upload
}

// A verdict is the answer to a claim.
type verdict int

const (
	granted verdict = iota
	mustWait
	refused // waiting could last forever
)

// free returns the bytes that are left below the hard limit.
func (r room) free() int64 { return r.hardLimit - r.dirty - r.open - r.pending }

// decide answers a claim, and returns the bytes that it grants.
func (r room) decide(c claim) (verdict, int64) {
	// Open uploads fill at most half of the dirty limit, since they may be waiting for this write.
	atDirtyLimit := r.dirty+min(r.open, r.dirtyLimit/2) >= r.dirtyLimit
	free := r.free()
	switch {
	case c.bytes > r.hardLimit, c.begun && c.bytes > r.hardLimit-r.open:
		return refused, 0
	case c.bytes > free:
		return mustWait, 0
	case atDirtyLimit && (!c.begun || r.blocked):
		// While the queue moves, stopping halfway would only risk a timeout.
		return mustWait, 0
	}
	if !c.grows {
		return granted, c.bytes
	}
	headStart := min(headStartBytes, max(r.hardLimit/16-r.open-r.pending, 0))
	spare := min(c.size/8, maxSpareBytes) + headStart
	return granted, min(c.bytes+spare, free)
}

// claimTable holds what a leader knows of claims beyond its replica's state, by namespace ID.
type claimTable struct {
	mu      sync.Mutex
	pending map[uint32]int64
	waited  map[uint32]time.Time
}

// claimRoom returns the bytes that a write is granted, or a status error. They are taken until the caller
// passes them to settleClaim. queue is the serving leader of the namespace's queue.
func (s *Service) claimRoom(ns *kvdv1.NamespaceInfo, queue *replica.Replica, c claim) (int64, error) {
	obstacle := s.cfg.UploadsBlocked(ns.GetId())
	s.claims.mu.Lock()
	defer s.claims.mu.Unlock()
	usage := queue.Usage(ns.GetId())
	r := room{
		dirtyLimit: meta.DirtyLimit(ns),
		hardLimit:  meta.HardLimit(ns),
		dirty:      usage.DirtyBytes,
		open:       usage.OpenBytes,
		pending:    s.claims.pending[ns.GetId()],
		blocked:    obstacle != "",
	}
	answer, bytes := r.decide(c)
	switch answer {
	case refused:
		return 0, errHardLimit(ns, r.open+c.bytes)
	case mustWait:
		s.claims.waited[ns.GetId()] = time.Now()
		return 0, errNoRoom(ns, r, c, obstacle)
	}
	s.claims.pending[ns.GetId()] += bytes
	return bytes, nil
}

func (s *Service) settleClaim(ns *kvdv1.NamespaceInfo, bytes int64) {
	s.claims.mu.Lock()
	defer s.claims.mu.Unlock()
	s.claims.pending[ns.GetId()] -= bytes
}

// WritersWaiting reports whether this node has just told a write to a namespace to wait for room.
func (s *Service) WritersWaiting(namespace uint32) bool {
	s.claims.mu.Lock()
	defer s.claims.mu.Unlock()
	return time.Since(s.claims.waited[namespace]) < waitingFor
}

// proposeReservation proposes an op that begins or renews the upload of a written key, with room for at
// least size bytes of chunks.
func (s *Service) proposeReservation(
	ctx context.Context, ns *kvdv1.NamespaceInfo, op *kvdv1.UploadOp, size int64, ttl time.Duration,
) (*kvdv1.UploadResponse, error) {
	if err := cmp.Or(checkWrittenSize(ns, size), s.cfg.CheckLoss(ns.GetId())); err != nil {
		return nil, err
	}
	shard := s.ShardOf(op.GetKey())
	r, err := s.replica(shard)
	if err == nil && r.ServedTerm() == 0 {
		_, err = s.Barrier(ctx, shard) // redirects the client, or waits until the usage is current
	}
	if err != nil {
		return nil, err
	}
	c := claim{
		size:  size,
		grows: op.GetMultipart() == nil, // a multipart upload has no chunks of its own
		begun: len(op.GetPartOf()) > 0,
	}
	var held int64
	if op.GetAction() == kvdv1.UploadOp_ACTION_RENEW {
		rec, err := r.Upload(op.GetId())
		if err != nil {
			return nil, rpcerr.FromEngine(err)
		}
		held = min(rec.GetReservedBytes(), size)
		c.bytes = size - held
		c.begun = true
	}
	bytes, err := s.claimRoom(ns, r, c)
	if err != nil {
		return nil, err
	}
	defer s.settleClaim(ns, bytes)
	op.ReservedBytes = held + bytes
	return s.proposeUpload(ctx, shard, op, ttl)
}

func formatBytes(n int64) string { return humanize.IBytes(uint64(n)) }

func errHardLimit(ns *kvdv1.NamespaceInfo, needed int64) error {
	limit := meta.HardLimit(ns)
	return rpcerr.New(kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED,
		"the unfinished writes and multipart uploads of namespace %s need at least %s, but may take only %s; "+
			"write less at a time, or run %s",
		ns.GetName(), formatBytes(needed), formatBytes(limit), meta.RaiseCommand(ns, limit))
}

// errNoRoom tells a claim that must wait which limit it has reached, and what takes the room.
func errNoRoom(ns *kvdv1.NamespaceInfo, r room, c claim, obstacle string) error {
	limit := r.dirtyLimit
	limitName := "dirty limit"
	if c.bytes > r.free() {
		limit = r.hardLimit
		limitName = "hard limit, which follows from the dirty limit,"
	}
	if uint64(limit) == ns.GetStorageQuotaBytes() {
		limitName = "storage quota"
	}
	usage := fmt.Sprintf("%s that origin %s does not have yet and %s of unfinished writes",
		formatBytes(r.dirty), ns.GetOrigin(), formatBytes(r.open))
	advice := fmt.Sprintf("kvctl -n %s flush shows the uploads' progress", ns.GetName())
	switch {
	case c.bytes > r.hardLimit-r.open: // an empty queue would not help
		usage = formatBytes(r.open) + " of unfinished writes and multipart uploads"
		advice = "finish or abort them (an S3 client can list the multipart uploads)"
	case obstacle != "":
		advice = "its uploads are blocked: " + obstacle
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_DIRTY_LIMIT, dirtyRetryDelay,
		"namespace %s has %s, and its %s is %s; %s; to raise the limit, run %s",
		ns.GetName(), usage, limitName, formatBytes(limit), advice, meta.RaiseCommand(ns, limit))
}

// noteObstacle tells a writer if its write will not reach the origin for now. resp may be nil.
func (s *Service) noteObstacle(ns *kvdv1.NamespaceInfo, resp *kvdv1.WriteResponse) {
	if resp != nil && ns.GetWritable() {
		resp.UploadsBlocked = s.cfg.UploadsBlocked(ns.GetId())
	}
}
