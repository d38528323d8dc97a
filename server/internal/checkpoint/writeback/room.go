package writeback

import (
	"fmt"
	"sync"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/store/kv"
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

// A verdict is the answer to a claim.
type decision int

const (
	granted decision = iota
	mustWait
	refused // waiting could last forever
)

// free returns the bytes that are left below the hard limit.
func (r room) free() int64 { return r.hardLimit - r.dirty - r.open - r.pending }

// decide answers a claim, and returns the bytes that it grants.
func (r room) decide(c kv.Claim) (decision, int64) {
	// Open uploads fill at most half of the dirty limit, since they may be waiting for this write.
	atDirtyLimit := r.dirty+min(r.open, r.dirtyLimit/2) >= r.dirtyLimit
	free := r.free()
	switch {
	case c.Bytes > r.hardLimit, c.Begun && c.Bytes > r.hardLimit-r.open:
		return refused, 0
	case c.Bytes > free:
		return mustWait, 0
	case atDirtyLimit && (!c.Begun || r.blocked):
		// While the queue moves, stopping halfway would only risk a timeout.
		return mustWait, 0
	}
	if !c.Grows {
		return granted, c.Bytes
	}
	headStart := min(headStartBytes, max(r.hardLimit/16-r.open-r.pending, 0))
	spare := min(c.Size/8, maxSpareBytes) + headStart
	return granted, min(c.Bytes+spare, free)
}

// claimTable holds what a leader knows about claims beyond its replica's state, by namespace ID.
// It is safe for concurrent use.
type claimTable struct {
	mu      sync.Mutex
	pending map[uint32]int64     // bytes that were granted to writes which are still in flight
	waited  map[uint32]time.Time // when a write was last told to wait
}

func newClaimTable() *claimTable {
	return &claimTable{pending: map[uint32]int64{}, waited: map[uint32]time.Time{}}
}

// ClaimRoom implements kv.WriteBack.
func (s *Service) ClaimRoom(
	ns *kvdv1.NamespaceInfo, queue *replica.Replica, c kv.Claim,
) (bytes int64, release func(), err error) {
	bytes, err = s.claims.claim(ns, queue, c, s.BlockedReason(ns.GetId()))
	if err != nil {
		return 0, nil, err
	}
	return bytes, func() { s.claims.release(ns.GetId(), bytes) }, nil
}

// claim returns the number of bytes that a write is granted, or a status error. blockedReason is
// empty while the namespace's queue is moving.
func (t *claimTable) claim(
	ns *kvdv1.NamespaceInfo, queue *replica.Replica, c kv.Claim, blockedReason string,
) (int64, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	usage := queue.Usage(ns.GetId())
	r := room{
		dirtyLimit: meta.DirtyLimit(ns),
		hardLimit:  meta.HardLimit(ns),
		dirty:      usage.DirtyBytes,
		open:       usage.OpenBytes,
		pending:    t.pending[ns.GetId()],
		blocked:    blockedReason != "",
	}
	answer, bytes := r.decide(c)
	switch answer {
	case refused:
		return 0, errHardLimit(ns, r.open+c.Bytes)
	case mustWait:
		t.waited[ns.GetId()] = time.Now()
		return 0, errNoRoom(ns, r, c, blockedReason)
	}
	t.pending[ns.GetId()] += bytes
	return bytes, nil
}

func (t *claimTable) release(namespace uint32, bytes int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.pending[namespace] -= bytes
}

// writersWaiting reports whether a write to a namespace has recently been told to wait for room.
func (t *claimTable) writersWaiting(namespace uint32) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return time.Since(t.waited[namespace]) < waitingFor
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
func errNoRoom(ns *kvdv1.NamespaceInfo, r room, c kv.Claim, blockedReason string) error {
	limit := r.dirtyLimit
	limitName := "dirty limit"
	if c.Bytes > r.free() {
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
	case c.Bytes > r.hardLimit-r.open: // an empty queue would not help
		usage = formatBytes(r.open) + " of unfinished writes and multipart uploads"
		advice = "finish or abort them (an S3 client can list the multipart uploads)"
	case blockedReason != "":
		advice = "its uploads are blocked: " + blockedReason
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_DIRTY_LIMIT, dirtyRetryDelay,
		"namespace %s has %s, and its %s is %s; %s; to raise the limit, run %s",
		ns.GetName(), usage, limitName, formatBytes(limit), advice, meta.RaiseCommand(ns, limit))
}
