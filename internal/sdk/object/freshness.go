package object

import (
	"cmp"
	"math"
	"strings"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/invalidation"
	"github.com/kvd-io/kvd/internal/sdk/revision"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Freshness
//
// A client that reads no revision is live. It sees its namespace's acknowledged changes at once, and
// otherwise what the origin had at some time after the client opened, and within its MaxAge.
//
// Metadata is dated by when its request was sent to the origin, since the origin may have read it
// at any time after that. Each lookup and listing has a cutoff, and uses only metadata from that
// time or later, whether from the client's cache or from a node's. This file chooses the cutoffs,
// and nothing else decides how fresh a result is. A cutoff is the latest of:
//
//   - The time at which the client opened.
//   - The start of the call, minus the age that its purpose allows (freshness.maxAge).
//   - The time at which the client learned of the directory's latest invalidation. Records have
//     been removed there, and older metadata may predate their uploads (see space.go in package
//     writeback).
//   - In a written directory, the time at which the client moved to a successor, which is a cluster
//     that has replaced the previous one. The successor lacks the previous cluster's records, so
//     the effect is that of removing them.
//   - In an external directory, which another namespace writes, the end of the call's wait for the uploads there.
//
// Whatever its age, cached metadata is not used once a process on this host has changed the key
// through a direct namespace. Such processes announce their writes in a shared table (see package
// invalidation).
//
// A call that finds no acceptable metadata waits for the origin, however slow it is, or fails.
// Falling back on older metadata would keep a job running through an outage, but could also make
// the job resume from an old checkpoint and overwrite a newer one. Only a dirty record can be used
// without the origin, because it is known to be the latest version.

// An instant is a time on the scale of session.Env.Nanos. Those that a horizon returns are distinct,
// so they order events even within one tick of the clock.
type instant int64

// A stamp says when metadata was requested from the origin.
type stamp struct {
	sent instant
	// sequence is the position of the host's table of direct writes when the client made its
	// request. The metadata may miss any write with a higher number.
	sequence uint64
}

// A horizon records the times of the events that make a client's older metadata unusable: opening
// the client, moving to a successor, and learning of an invalidation. It is also the clock that
// dates metadata. It is safe for concurrent use.
type horizon struct {
	cluster     *session.Cluster
	localWrites *invalidation.Table // may be nil

	mu            sync.Mutex
	latest        instant
	opened        stamp
	epoch         uint32
	moved         instant             // when epoch changed
	head          *revision.Head      // the newest
	invalidations []datedInvalidation // those of head; never modified
}

// A datedInvalidation says when a client learned of an invalidation.
type datedInvalidation struct {
	*kvdv1.Invalidation
	learned instant
}

func (h *horizon) noteHeadLocked(head *revision.Head) {
	if !head.After(h.head) {
		return
	}
	learned := map[uint64]instant{} // by version
	if head.SameCluster(h.head) {
		for _, i := range h.invalidations {
			learned[i.Version] = i.learned
		}
	}
	now := h.nowLocked().sent
	h.head = head
	h.invalidations = nil
	for _, i := range head.Invalidations {
		h.invalidations = append(h.invalidations, datedInvalidation{i, cmp.Or(learned[i.Version], now)})
	}
}

func newHorizon(cluster *session.Cluster, localWrites *invalidation.Table) *horizon {
	h := &horizon{cluster: cluster, localWrites: localWrites, epoch: cluster.Epoch(), head: &revision.Head{}}
	h.reopen()
	return h
}

func (h *horizon) now() stamp {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.nowLocked()
}

func (h *horizon) nowLocked() stamp {
	sequence := h.localWrites.Sequence()
	h.latest = max(h.latest+1, instant(h.cluster.Nanos()))
	return stamp{sent: h.latest, sequence: sequence}
}

func (h *horizon) since(t instant) time.Duration {
	return max(time.Duration(h.cluster.Nanos()-int64(t)), 0)
}

func (h *horizon) reopen() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.opened = h.nowLocked()
}

// writtenSince reports whether a direct writer on this host may have changed a key or prefix.
func (h *horizon) writtenSince(name string, s stamp) bool {
	return h.localWrites.InvalidatedSince(strings.TrimPrefix(name, h.cluster.Namespace().Prefix), s.sequence)
}

// freshnessAt returns the rules for a call that began at start, and has since read head.
func (h *horizon) freshnessAt(head *revision.Head, start instant, ages maxAges) freshness {
	h.mu.Lock()
	defer h.mu.Unlock()
	// The client has moved to a successor, which lacks the records that were hiding outdated
	// metadata.
	if epoch := h.cluster.Epoch(); epoch != h.epoch {
		h.epoch = epoch
		h.opened = h.nowLocked()
		h.moved = h.opened.sent
	}
	h.noteHeadLocked(head)
	return freshness{
		horizon:       h,
		head:          head,
		ages:          ages,
		writer:        h.cluster.Namespace().WritesBack,
		start:         start,
		opened:        h.opened,
		moved:         h.moved,
		invalidations: h.invalidations,
	}
}

// maxAges says how old the metadata that a Namespace uses may be. The zero value accepts only
// metadata that was requested during the call.
type maxAges struct {
	ttl     time.Duration
	listing time.Duration // see Namespace.CacheListings
	absence time.Duration // see Namespace.ShareAbsences
}

// A purpose is what a call needs metadata for.
type purpose uint8

const (
	forList purpose = iota // to tell which keys exist
	forStat
	forRead
)

// A freshness holds what is needed to compute the cutoffs of one call.
type freshness struct {
	horizon       *horizon
	head          *revision.Head
	ages          maxAges
	writer        bool
	start         instant
	opened        stamp
	moved         instant
	uploaded      instant // when the wait for other namespaces ended, or zero if there was none
	invalidations []datedInvalidation
}

// continuing returns the rules for a listing. A further page of a listing disregards a Reopen that came after
// the first page, because the Reopen was on behalf of another caller.
func (f freshness) continuing(q Query) freshness {
	if !q.Began.IsZero() {
		f.opened.sent = min(f.opened.sent, max(f.start, f.moved))
	}
	return f
}

// maxAge returns how long before the call its metadata may have been requested.
//
// The client's MaxAge applies only when a read-only client looks up a key that exists. It does not
// apply to listings or absent keys, because a program often looks for a file just before another
// host writes it. Nor does it apply to a client that is opened for writing, because such a client
// reads checkpoints, which must not be a mix of old and new files. In these cases the age is zero,
// unless CacheListings has raised it for a call that does not read the value.
func (f freshness) maxAge(p purpose) time.Duration {
	switch {
	case f.writer && p == forRead:
		return 0
	case f.writer, p == forList:
		return min(f.ages.listing, f.ages.ttl)
	}
	return f.ages.ttl
}

// cutoff returns the time of the oldest metadata of a key or prefix that the call may use.
func (f freshness) cutoff(name string, p purpose) instant {
	return max(f.opened.sent, f.start-instant(f.maxAge(p)), f.validFrom(name))
}

// absenceCutoff is like cutoff for metadata which says that a key does not exist.
func (f freshness) absenceCutoff(name string) instant {
	if f.ages.absence > 0 {
		return max(f.start-instant(f.ages.absence), f.validFrom(name))
	}
	return f.cutoff(name, forList)
}

// cutoffOf returns the cutoff that applies to metadata with the given description.
func (f freshness) cutoffOf(name string, d layout.Description, p purpose) instant {
	if d.Exists() {
		return f.cutoff(name, p)
	}
	return f.absenceCutoff(name)
}

// validFrom returns the time before which metadata may miss an acknowledged write. Normally the
// key's record hides such metadata, but not if the record has been removed or is in another
// namespace.
func (f freshness) validFrom(name string) instant {
	from := instant(math.MinInt64)
	if f.moved != 0 && f.head.Written.Overlaps(name) {
		from = f.moved
	}
	if f.uploaded != 0 && f.head.External.Overlaps(name) {
		from = max(from, f.uploaded)
	}
	for _, i := range f.invalidations {
		if dirset.Set(i.Directories).Overlaps(name) {
			from = max(from, i.learned)
		}
	}
	return from
}

// accepts reports whether cached metadata with the stamp s meets a cutoff, and no direct writer on
// this host has changed the name since.
func (f freshness) accepts(name string, s stamp, cutoff instant) bool {
	return s.sent >= cutoff && !f.horizon.writtenSince(name, s)
}

// nodeAge converts a cutoff to the maximum age that the client sends to a node. If a direct writer
// on this host has changed the name since the client opened, the age is zero. The table of direct
// writes has no times, so the client cannot tell which of the node's metadata would include the
// write.
func (f freshness) nodeAge(name string, cutoff instant) time.Duration {
	if f.horizon.writtenSince(name, f.opened) {
		return 0
	}
	return f.horizon.since(cutoff)
}

// backdate returns the stamp for metadata that a node has returned, where s is the stamp of the
// client's request. The node measures age when the request arrives, but backdate subtracts it from
// the time of sending, so the result errs on the old side. It is raised to cutoff if necessary,
// because the node has checked that the metadata meets the cutoff.
func (s stamp) backdate(age time.Duration, cutoff instant) stamp {
	s.sent = max(s.sent-instant(age), cutoff)
	return s
}

// withAges returns a Namespace that shares ns's cached metadata, but has other limits on its age.
func (ns *Namespace) withAges(change func(*maxAges)) *Namespace {
	f, ok := ns.finder.(*liveFinder)
	if !ok {
		return ns
	}
	finder := *f
	change(&finder.ages)
	view := *ns
	view.finder = &finder
	view.destination = clusterDestination{&view}
	return &view
}

// CacheListings returns a view that accepts listings of an age up to maxAge, or up to the client's
// MaxAge if that is less. The same limit then applies to absent keys and to a writer's Stat.
func (ns *Namespace) CacheListings(maxAge time.Duration) *Namespace {
	return ns.withAges(func(a *maxAges) { a.listing = maxAge })
}

// ShareAbsences returns a view that reports a key as absent if the origin lacked it at some time
// within maxAge, even before the client opened. All ranks of a job can thus share one request for a
// check that each makes while it opens. The view must not be used to read data.
func (ns *Namespace) ShareAbsences(maxAge time.Duration) *Namespace {
	return ns.withAges(func(a *maxAges) { a.absence = maxAge })
}

// Reopen makes the client disregard all metadata that has been cached so far, as a new client
// would.
func (ns *Namespace) Reopen() {
	if f, ok := ns.finder.(*liveFinder); ok {
		f.origin.horizon.reopen()
	}
}
