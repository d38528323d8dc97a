package cleanup

import (
	"cmp"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

const (
	// A namespace that has minKeptBytes in the disk tier stays for as long as an unused revision would, and one
	// with a smaller cache for smallCacheRetention.
	minKeptBytes        = 16 << 20
	smallCacheRetention = 24 * time.Hour
	// Beyond maxKeptNamespaces, an unused namespace stays only for minIdleTime, whatever it has cached. Losing a
	// cache is better than refusing new jobs.
	maxKeptNamespaces = meta.MaxNamespaces / 2
	minIdleTime       = time.Minute
)

// An activity is what the leader knows about the use of a cache namespace.
type activity struct {
	ns          *kvdv1.NamespaceInfo
	used        time.Time
	writers     map[string]time.Time // when each directory was last open for writing
	nextTrim    time.Time
	cachedBytes int64
	// hasRevisions is only set for the candidates of a collection.
	hasRevisions bool
}

// An activityTable has the activity of each cache namespace, by ID.
type activityTable map[uint32]*activity

// update adds the nodes' reports. A namespace that is new to the table counts as just used, in all directories.
func (t activityTable) update(all []*kvdv1.NamespaceInfo, reports []*kvdv1.GetActivityResponse, idle time.Duration) {
	now := time.Now()
	previous := maps.Clone(t)
	clear(t)
	for _, ns := range all {
		if ns.GetOrigin() == "" {
			continue
		}
		a := previous[ns.GetId()]
		if a == nil {
			a = &activity{used: now, writers: map[string]time.Time{}, nextTrim: now.Add(idle)}
		}
		a.ns = ns
		a.cachedBytes = 0
		for _, report := range reports {
			a.cachedBytes += report.GetCachedBytes()[ns.GetId()]
		}
		maps.DeleteFunc(a.writers, func(_ string, open time.Time) bool { return now.Sub(open) >= idle })
		t[ns.GetId()] = a
	}
	for _, report := range reports {
		for _, opened := range report.GetOpened() {
			a := t[opened.GetNamespaceId()]
			if a == nil {
				continue
			}
			a.used = now
			if opened.GetWriter() {
				a.writers[opened.GetDirectory()] = now
			}
		}
	}
}

func (a *activity) isWorthKeeping() bool {
	retention := smallCacheRetention
	if a.cachedBytes >= minKeptBytes {
		retention = catalog.Retention
	}
	return a.hasRevisions || (a.cachedBytes > 0 && time.Since(a.used) < retention)
}

// choose returns the candidates to collect, in a cluster that has the given number of namespaces.
func choose(candidates []*activity, namespaces int, idle time.Duration) []*activity {
	var expired, recent, valuable []*activity
	for _, a := range candidates {
		switch {
		case a.isWorthKeeping():
			valuable = append(valuable, a)
		case time.Since(a.used) < idle:
			recent = append(recent, a)
		default:
			expired = append(expired, a)
		}
	}
	slices.SortFunc(recent, func(a, b *activity) int { return a.used.Compare(b.used) })
	slices.SortFunc(valuable, func(a, b *activity) int { return cmp.Compare(a.cachedBytes, b.cachedBytes) })
	excess := min(namespaces-maxKeptNamespaces, len(candidates))
	return slices.Concat(expired, recent, valuable)[:max(len(expired), excess)]
}
