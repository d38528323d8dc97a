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

// Freshness
//
// A client that reads no revision is live. It sees its namespace's acknowledged changes at once, and
// otherwise what the origin had at some time after the client opened, and within its MaxAge.
//
// An answer is what the origin said about a key or a prefix. It is dated by when its request was
// sent. Each lookup and listing has a cutoff, and uses only answers from that time or later, whether
// the client remembers them or a node does. This file chooses the cutoffs. Nothing else decides how
// fresh a result is. A cutoff is the latest of:
//
//   - The time at which the client opened.
//   - The start of the call, minus the age that its purpose allows (freshness.maxAge).
//   - The time at which the client learned of the directory's latest invalidation. Records have been
//     removed there, and an earlier answer may predate their uploads (see space.go in package writeback).
//   - In a written directory, the time at which the client moved to the cluster's successor.
//   - In an external directory, which another namespace writes, the end of the call's wait for the uploads there.
//
// An answer also ends when a direct writer on this host changes its key.
//
// A call that has no such answer waits for one, however slow the origin is, or fails. An earlier answer would
// keep a job running through an outage, but could also make it resume from an old checkpoint and overwrite a
// newer one. Only a dirty record needs no answer, because the origin does not have that change yet.

// An instant is a time on the scale of session.Env.Nanos. Those that a horizon returns are distinct,
// so they order events even within one tick of the clock.
type instant int64

// A stamp dates an answer.
type stamp struct {
	sent     instant
	sequence uint64 // of the host's invalidations, from no later than sent
}

// A horizon tracks the events that end a client's use of earlier answers. It is safe for concurrent use.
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
	if epoch := h.cluster.Epoch(); epoch != h.epoch { // a successor has no records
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

// maxAges says how old the answers of a Namespace may be. The zero value accepts only new ones.
type maxAges struct {
	ttl     time.Duration
	listing time.Duration // see Namespace.CacheListings
	absence time.Duration // see Namespace.ShareAbsences
}

// A purpose is what an answer is needed for.
type purpose uint8

const (
	forList purpose = iota // to tell which keys exist
	forStat
	forRead
)

// A freshness holds the rules for one call.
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

// maxAge returns how long before the call an answer may have been requested.
//
// MaxAge does not apply to listings and absences, because a program often looks for a file just
// before another host writes it. Nor does it where checkpoints are read, which must not be a mix of
// old and new files: in a writer.
func (f freshness) maxAge(p purpose) time.Duration {
	switch {
	case f.writer && p == forRead:
		return 0
	case f.writer, p == forList:
		return min(f.ages.listing, f.ages.ttl)
	}
	return f.ages.ttl
}

// cutoff returns the time of the oldest answer about a key or prefix that the call may use.
func (f freshness) cutoff(name string, p purpose) instant {
	return max(f.opened.sent, f.start-instant(f.maxAge(p)), f.validFrom(name))
}

// absenceCutoff is like cutoff for the answer that a key does not exist.
func (f freshness) absenceCutoff(name string) instant {
	if f.ages.absence > 0 {
		return max(f.start-instant(f.ages.absence), f.validFrom(name))
	}
	return f.cutoff(name, forList)
}

// cutoffOf returns the cutoff that applies to an answer with the given description.
func (f freshness) cutoffOf(name string, d layout.Description, p purpose) instant {
	if d.Exists() {
		return f.cutoff(name, p)
	}
	return f.absenceCutoff(name)
}

// validFrom returns the time before which an answer may contradict a record that the client cannot read, because
// it has been removed or is in another namespace.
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

// accepts reports whether an answer that the client remembers meets a cutoff, and undoes no direct write.
func (f freshness) accepts(name string, s stamp, cutoff instant) bool {
	return s.sent >= cutoff && !f.horizon.writtenSince(name, s)
}

// nodeAge converts a cutoff to the maximum age of a node's answer. The times of this host's direct
// writes are unknown, so after one, only a new answer will do.
func (f freshness) nodeAge(name string, cutoff instant) time.Duration {
	if f.horizon.writtenSince(name, f.opened) {
		return 0
	}
	return f.horizon.since(cutoff)
}

// backdate returns the stamp of a node's answer to the request that s dates. The age makes the
// answer seem older by the request's delay, but the node has made sure that it meets the cutoff.
func (s stamp) backdate(age time.Duration, cutoff instant) stamp {
	s.sent = max(s.sent-instant(age), cutoff)
	return s
}

// withAges returns a Namespace that shares ns's answers, but has other limits on their age.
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

// CacheListings returns a Namespace that reuses listings, and what they would tell about a key, for maxAge.
func (ns *Namespace) CacheListings(maxAge time.Duration) *Namespace {
	return ns.withAges(func(a *maxAges) { a.listing = maxAge })
}

// ShareAbsences returns a Namespace that takes a key for absent if it was within maxAge, even before
// the client opened. It is for a check that all ranks make as they open, and whose result no read uses.
func (ns *Namespace) ShareAbsences(maxAge time.Duration) *Namespace {
	return ns.withAges(func(a *maxAges) { a.absence = maxAge })
}

// Reopen makes the client count as opened now.
func (ns *Namespace) Reopen() {
	if f, ok := ns.finder.(*liveFinder); ok {
		f.origin.horizon.reopen()
	}
}
