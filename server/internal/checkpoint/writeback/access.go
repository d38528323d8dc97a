package writeback

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// accessInterval is how often a bucket or directory is checked. A denial is checked more often at
// first, so that health soon shows that it has been fixed.
const accessInterval = time.Minute

// An AccessMonitor finds the denials that a ping misses: those of one kind of request, or of one
// directory. It calls [origin.Origin.CheckAccess] for two kinds of target:
//
//   - Each replica of a queue checks the marked directories that its clients have open for writing.
//     The leader alone would miss a job that has not saved yet, and is connected to another node.
//   - The leader of a bucket's newest queue checks the bucket as a whole. The access to a finished
//     job's directory may have been withdrawn on purpose, so a bucket is denied only if both its
//     newest and its oldest marked directory are.
//
// The requests thus grow with the running jobs, but not with the nodes or the finished jobs.
type AccessMonitor struct {
	service *Service
	opened  func() []*kvdv1.OpenedDirectory

	mu     sync.Mutex
	checks map[string]accessCheck // by the name that targets gives them
}

// An accessCheck is the latest outcome for one target.
type accessCheck struct {
	due         time.Time
	dir         markedDir
	denial      error
	deniedSince time.Time
}

type markedDir struct {
	ns     *kvdv1.NamespaceInfo
	origin *origin.Origin
	dir    string
}

func (d markedDir) url() string { return d.ns.GetOrigin() + d.dir }

// NewAccessMonitor returns a monitor of a Service's buckets. opened returns the directories that
// this node's clients have open. The caller must call Run.
func NewAccessMonitor(service *Service, opened func() []*kvdv1.OpenedDirectory) *AccessMonitor {
	return &AccessMonitor{service: service, opened: opened}
}

// Run makes the checks until ctx is done.
func (m *AccessMonitor) Run(ctx context.Context) {
	var previous map[string]accessCheck
	for syncutil.Sleep(ctx, pingInterval) {
		targets := m.targets()
		checks := make(map[string]accessCheck, len(targets))
		for _, name := range slices.Sorted(maps.Keys(targets)) {
			check, ok := previous[name]
			if !ok {
				check.due = time.Now().Add(accessInterval)
			}
			if !time.Now().Before(check.due) {
				check = m.check(ctx, targets[name], check)
			}
			checks[name] = check
		}
		previous = checks
		m.mu.Lock()
		m.checks = checks
		m.mu.Unlock()
	}
}

// check finds out whether all of some directories are denied.
func (m *AccessMonitor) check(ctx context.Context, dirs []markedDir, last accessCheck) accessCheck {
	now := time.Now()
	next := accessCheck{dir: dirs[0], deniedSince: cmp.Or(last.deniedSince, now)}
	for _, d := range dirs {
		err := m.checkDir(ctx, d)
		if err == nil {
			return accessCheck{due: now.Add(accessInterval)}
		}
		next.denial = cmp.Or(next.denial, err)
	}
	next.due = now.Add(min(now.Sub(next.deniedSince)/4, accessInterval))
	return next
}

func (m *AccessMonitor) checkDir(ctx context.Context, d markedDir) error {
	if d.origin.Fault() != nil || m.service.LedBacklog(d.ns).GetBlocked() {
		return nil // Health has a reason already, and the bucket is being retried.
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return d.origin.CheckAccess(ctx, d.dir)
}

// targets returns what this node has to check. A target is denied if all its directories are.
func (m *AccessMonitor) targets() map[string][]markedDir {
	s := m.service
	namespaces := s.cfg.Namespaces.List()
	slices.SortFunc(namespaces, func(a, b *kvdv1.NamespaceInfo) int { return cmp.Compare(a.GetId(), b.GetId()) })
	byBucket := map[string][]markedDir{}
	byNamespace := map[uint32][]markedDir{}
	for _, ns := range namespaces {
		for _, d := range m.markedDirs(ns) {
			bucket := d.origin.Location().Bucket
			byBucket[bucket] = append(byBucket[bucket], d)
			byNamespace[ns.GetId()] = append(byNamespace[ns.GetId()], d)
		}
	}

	targets := map[string][]markedDir{}
	for bucket, dirs := range byBucket {
		if newest := dirs[len(dirs)-1]; s.leaderOf(newest.ns.GetId()) != nil {
			targets[bucket] = slices.Compact([]markedDir{newest, dirs[0]})
		}
	}
	for _, opened := range m.opened() {
		if !opened.GetWriter() {
			continue
		}
		for _, d := range byNamespace[opened.GetNamespaceId()] {
			if strings.HasPrefix(opened.GetDirectory(), d.dir) {
				targets[d.url()] = []markedDir{d}
			}
		}
	}
	return targets
}

// markedDirs returns the directories of a bucket that a namespace may write to, the oldest first. It
// returns none unless this node has a replica of the namespace's queue.
func (m *AccessMonitor) markedDirs(ns *kvdv1.NamespaceInfo) []markedDir {
	if m.service.localReplica(ns) == nil {
		return nil
	}
	o, err := m.service.origin(ns)
	if err != nil || o.Location().Bucket == "" { // GetBacklog reports the error
		return nil
	}
	if ns.GetOwnership() == nil {
		return []markedDir{{ns: ns, origin: o}}
	}
	var dirs []markedDir
	for _, dir := range ns.GetOwnership().GetMarked() {
		if meta.OwnsAny(ns, dir) {
			dirs = append(dirs, markedDir{ns: ns, origin: o, dir: dir})
		}
	}
	return dirs
}

// Denials describes the directories that were denied at their latest check, in the order of their URLs.
func (m *AccessMonitor) Denials() []*kvdv1.OriginFault {
	m.mu.Lock()
	defer m.mu.Unlock()
	var faults []*kvdv1.OriginFault
	for _, check := range m.checks {
		if check.denial != nil {
			faults = append(faults, &kvdv1.OriginFault{
				Namespace:  check.dir.ns.GetName(),
				Origin:     check.dir.url(),
				Cause:      readthrough.ItemError(check.denial).GetMessage(),
				DurationMs: uint64(time.Since(check.deniedSince).Milliseconds()),
				Partial:    true,
			})
		}
	}
	slices.SortFunc(faults, func(a, b *kvdv1.OriginFault) int { return cmp.Compare(a.Origin, b.Origin) })
	return slices.CompactFunc(faults, func(a, b *kvdv1.OriginFault) bool { return a.Origin == b.Origin })
}
