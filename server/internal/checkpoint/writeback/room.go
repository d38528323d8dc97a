package writeback

import (
	"fmt"
	"sync"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// # Limits on dirty data
//
// A job can write faster than the origin accepts data, so the cluster must slow it down before the
// disks fill up. A writable namespace has two limits. At the dirty limit, new writes wait for the
// queue to shrink. The hard limit is higher, so that writes which have begun can finish, and bounds
// the queue and the open blobs together.
//
// A blob is the chunks of one large write. They go directly to their holders, so the leader cannot
// count them as they arrive. Instead:
//
//  1. The client reserves room before it sends chunks, when it begins or renews its blob.
//  2. Package kv passes that claim to Service.ClaimRoom on the queue's leader, where room.decide
//     grants it, tells the client to retry, or refuses it.
//  3. The grant is committed to the blob's record, and counts as pending until then. The record
//     is in the queue's shard, so one leader knows all sizes, and a reservation ends with its
//     blob.
//  4. When the value is committed, its size counts as dirty instead, until the origin has it.
//
// Small values reserve nothing, so those in flight can exceed the hard limit by what admission
// control allows.
//
// A writer waits only for the queue, which empties without any writer's help, and never for another
// writer. For example, a process writes two large files in turn, and their reservations reach the
// dirty limit. If its next write waited for room, it would wait for itself. So reservations count
// for at most half of the dirty limit, and a blob that does not fit under the hard limit beside
// the other open blobs fails instead of waiting. Letting only the oldest blob exceed the limit
// would need less space, but would deadlock that process.
//
// The jobs of a namespace share its limits, but one that is slow or blocked must leave room for the
// others. Two rules ensure that. A write is admitted even at the dirty limit if its directory is
// not blocked and uses less than an even share of that limit. And the writes of a blocked directory
// wait once the namespace has reached half of its hard limit. Namespaces in turn share the drives,
// where a holder keeps half of its room from blocked writers (see holder.Service.Prepare).

const (
	// dirtyRetryDelay is how long a client waits before it asks for room again.
	dirtyRetryDelay = 100 * time.Millisecond
	// waitingFor is how long a writer still counts as waiting after it was last told to wait
	// because too much data awaits upload to the origin.
	waitingFor = 5 * time.Second

	// A client that is still streaming a value to the cluster reserves space for it, and is granted
	// more than it asks for, so that it rarely has to ask again. The extra is an eighth of the
	// value's size, up to maxSpareBytes. Up to headStartBytes are added while all reservations
	// together are below a sixteenth of the namespace's hard limit on data that awaits upload.
	maxSpareBytes  = 256 << 20
	headStartBytes = 16 << 20
)

// room describes how much data a writable namespace may have that its origin lacks, and how much it
// has. Sizes are in bytes.
type room struct {
	dirtyLimit, hardLimit int64

	dirty int64 // the size of the committed changes that the origin lacks
	open  int64 // what open blobs have reserved against hardLimit
	// pending is the number of bytes reserved for writes whose Raft log entries are still in
	// flight. open may already include some of them.
	pending int64

	// The remaining fields describe the directory of the write in question.
	blocked  bool  // whether its uploads to the origin are failing
	ownDirty int64 // the size of its changes and those of overlapping directories
	others   int   // the number of other directories with changes
}

// A decision is the answer to a write's request for room under the limits on data that awaits
// upload.
type decision int

const (
	granted decision = iota
	mustWait
	refused // even an empty queue would not make room for the write
)

// free returns the bytes that are left below the hard limit.
func (r room) free() int64 { return r.hardLimit - r.dirty - r.open - r.pending }

// decide returns whether a write gets the room that it claims, and how many bytes it is granted.
func (r room) decide(c kv.Claim) (decision, int64) {
	// New writes wait once the data that awaits upload to the origin reaches r.dirtyLimit. Space
	// that is reserved for values that clients are still sending (r.open) counts too, but for at
	// most half of that limit. If reservations alone could reach the limit, a process that must
	// finish this write before it finishes those values would wait forever.
	atDirtyLimit := r.dirty+min(r.open, r.dirtyLimit/2) >= r.dirtyLimit
	belowShare := r.others > 0 && r.ownDirty < r.dirtyLimit/int64(r.others+1)
	free := r.free()
	switch {
	case c.Bytes > r.hardLimit, c.Begun && c.Bytes > r.hardLimit-r.open:
		return refused, 0
	case c.Bytes > free:
		return mustWait, 0
	case r.blocked && c.Directory != "" && r.dirty+r.open >= r.hardLimit/2:
		// A blocked directory leaves the other half of the hard limit to other jobs. The root
		// directory is exempt, because it overlaps all others, so that their uploads are held up in
		// any case.
		return mustWait, 0
	case atDirtyLimit && (r.blocked || (!c.Begun && !belowShare)):
		// Too much data awaits upload, so new writes wait. A write whose client has already begun
		// to send data may continue, because pausing it would only risk a timeout. It waits too if
		// uploads to the origin are failing.
		return mustWait, 0
	}
	if !c.Grows {
		return granted, c.Bytes
	}
	headStart := min(headStartBytes, max(r.hardLimit/16-r.open-r.pending, 0))
	spare := min(c.Size/8, maxSpareBytes) + headStart
	return granted, min(c.Bytes+spare, free)
}

// A claimTable holds a leader's unreplicated state about writes' requests for room under the limits
// on data that awaits upload, by namespace ID. It is safe for concurrent use.
type claimTable struct {
	mu      sync.Mutex
	pending map[uint32]int64     // bytes that were granted to writes which are still in flight
	waited  map[uint32]time.Time // when a write was last told to wait
}

func newClaimTable() *claimTable {
	return &claimTable{pending: map[uint32]int64{}, waited: map[uint32]time.Time{}}
}

// ClaimRoom implements kv.WriteBack. It reserves room for a write under the namespace's limits on
// data that awaits upload.
func (s *Service) ClaimRoom(
	ns *kvdv1.NamespaceInfo, queue *replica.Replica, c kv.Claim,
) (bytes int64, release func(), err error) {
	bytes, err = s.claims.claim(ns, s.cfg.Members.WriteLimits(ns), queue, c, s.blockedBy(ns.GetId(), c.Directory))
	if err != nil {
		return 0, nil, err
	}
	return bytes, func() { s.claims.release(ns.GetId(), bytes) }, nil
}

// claim returns the number of bytes that a write is granted, or a status error. blockedBy is
// nil while the uploads of the write's directory are succeeding.
func (t *claimTable) claim(
	ns *kvdv1.NamespaceInfo, limits meta.WriteLimits, queue *replica.Replica, c kv.Claim, blockedBy *kvdv1.ItemError,
) (int64, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	usage := queue.Usage(ns.GetId())
	r := room{
		dirtyLimit: limits.Dirty,
		hardLimit:  limits.Hard,
		dirty:      usage.DirtyBytes,
		open:       usage.OpenBytes,
		pending:    t.pending[ns.GetId()],
		blocked:    blockedBy != nil,
	}
	own := queue.Queue(ns.GetId()).Directories(c.Directory, wholeQueue)
	_, r.ownDirty = totalSize(own)
	r.others = queue.Queue(ns.GetId()).NumDirectories() - len(own)
	answer, bytes := r.decide(c)
	switch answer {
	case refused:
		return 0, errHardLimit(ns, r.open+c.Bytes, r.hardLimit)
	case mustWait:
		t.waited[ns.GetId()] = time.Now()
		return 0, errNoRoom(ns, r, c, blockedBy)
	}
	t.pending[ns.GetId()] += bytes
	return bytes, nil
}

func (t *claimTable) release(namespace uint32, bytes int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.pending[namespace] -= bytes
	if t.pending[namespace] == 0 {
		delete(t.pending, namespace)
	}
}

// writersWaiting reports whether a write to a namespace has recently been told to wait for room.
func (t *claimTable) writersWaiting(namespace uint32) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return time.Since(t.waited[namespace]) < waitingFor
}

func formatBytes(n int64) string { return humanize.IBytes(uint64(n)) }

func errHardLimit(ns *kvdv1.NamespaceInfo, needed, limit int64) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED,
		"the unfinished writes and multipart blobs of %s need at least %s, but may take only %s; "+
			"write less at a time, or run %s",
		objecturl.Describe(ns.GetName()), formatBytes(needed), formatBytes(limit), meta.RaiseCommand(ns, limit))
}

// errNoRoom returns the retryable error for a write that must wait for room. The message says which
// limit was reached, what occupies the room, and how to get more.
func errNoRoom(ns *kvdv1.NamespaceInfo, r room, c kv.Claim, blockedBy *kvdv1.ItemError) error {
	limit := r.dirtyLimit
	limitName := "dirty limit"
	if c.Bytes > r.free() {
		limit = r.hardLimit
		limitName = "hard limit, which follows from the dirty limit,"
	}
	if uint64(limit) == ns.GetStorageQuotaBytes() {
		limitName = "storage quota"
	}
	usage := fmt.Sprintf("%s that %s does not have yet and %s of unfinished writes",
		formatBytes(r.dirty), ns.GetOrigin(), formatBytes(r.open))
	advice := fmt.Sprintf("kvctl -n %s flush shows the uploads' progress", shellword.Quote(ns.GetName()))
	switch {
	case c.Bytes > r.hardLimit-r.open:
		// The space reserved for values that clients are still sending leaves too little for this
		// write even with an empty upload queue. The message therefore does not suggest a flush.
		usage = formatBytes(r.open) + " of unfinished writes and multipart blobs"
		advice = "finish or abort them (an S3 client can list the latter as multipart uploads)"
	case blockedBy != nil:
		advice = "its uploads are blocked: " + blockedBy.GetMessage()
	}
	detail := &kvdv1.ErrorDetail{
		Reason:       kvdv1.ErrorDetail_REASON_DIRTY_LIMIT,
		RetryAfterMs: uint32(dirtyRetryDelay.Milliseconds()),
		OriginOutage: blockedBy.GetDetail().GetOriginOutage(),
	}
	return rpcerr.Detailed(detail,
		"%s has %s, and its %s is %s; %s; to raise the limit, run %s",
		objecturl.Describe(ns.GetName()), usage, limitName, formatBytes(limit), advice, meta.RaiseCommand(ns, limit))
}
