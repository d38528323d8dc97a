package clientsession

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/prometheus/client_golang/prometheus"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clientname"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
)

const (
	// rateWindow is the minimum time over which a client's rates are averaged.
	rateWindow = 3 * time.Second
	// maxReportInterval is the longest interval between a client's usage reports. It keeps the
	// status page current.
	maxReportInterval = 10 * time.Second
	// unhurriedReportInterval is the least interval between the reports of a client whose namespace evicts, but has
	// plenty of room. Prompt reports take a tenth of the CPU time of a job that gets one small value at a time.
	unhurriedReportInterval = 100 * time.Millisecond
	// targetReportRate is the target number of usage reports per second from all of a node's
	// clients combined.
	targetReportRate = 200
	// maxListedClients is the number of sessions per namespace that Clients and FencedClients return.
	maxListedClients = 50
	maxDetailBytes   = 512
)

// fallbackCodes are the known values of ClientUsage.fallback. Clients are not trusted to choose
// metric labels, which would let them create any number of series.
var fallbackCodes = []string{
	"none", "relayed", "not_served", "another_host", "plaintext", "unsupported", "denied", "exhausted", "revoked",
	"connection_lost", "stalled", "handshake", "timeout", "failed",
}

func knownOrOther(label string, known []string) string {
	if slices.Contains(known, label) {
		return label
	}
	return "other"
}

// usage is what a client has reported about the transport and the traffic of its session.
type usage struct {
	transport, fallback, detail string // transport is empty until the first report
	rdmaFault                   string

	windowStart                                    time.Time
	readBytes, writtenBytes, misses, lookupSeconds rate
}

// A rate averages a quantity over consecutive windows.
type rate struct {
	total     float64 // in the current window
	perSecond float64 // in the previous window
}

// advance recomputes the client's rates and starts a new averaging window, if the current one
// has lasted at least rateWindow.
func (u *usage) advance(now time.Time) {
	if elapsed := now.Sub(u.windowStart); elapsed >= rateWindow {
		for _, r := range []*rate{&u.readBytes, &u.writtenBytes, &u.misses, &u.lookupSeconds} {
			*r = rate{perSecond: r.total / elapsed.Seconds()}
		}
		u.windowStart = now
	}
}

var clientsDesc = prometheus.NewDesc("kvd_clients",
	"Clients of this node, by transport and by the reason, if any, for not using a faster transport.",
	[]string{"namespace", "transport", "fallback"}, nil)

// reportInterval returns how often each client should report its usage, so that thousands of
// readers do not keep the node's CPU busy with reports.
func (m *Manager) reportInterval() time.Duration {
	return min(time.Duration(m.Count())*time.Second/targetReportRate, maxReportInterval)
}

// recordUsage adds a client's report to its session and to the metrics.
func (m *Manager) recordUsage(s *session, r *kvdv1.ClientUsage) {
	transport := knownOrOther(r.GetTransport(), append(m.transportsFor(s), "grpc"))
	var readBytes uint64
	for tier, bytes := range r.GetReadBytes() {
		if tier != int(kvdv1.Tier_TIER_UNSPECIFIED) && tier < kvdv1.NumTiers {
			m.cfg.Traffic.AddRead(s.namespace, kvdv1.Tier(tier), transport, bytes)
			readBytes += bytes
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	u := &s.mu.usage
	u.transport = transport
	if r.GetRpcBytes() > readBytes {
		u.transport = "grpc" // a client is listed under what carries most of its bytes
	}
	u.fallback = knownOrOther(cmp.Or(r.GetFallback(), "none"), fallbackCodes)
	u.detail = printable(r.GetFallbackDetail())
	u.rdmaFault = printable(r.GetRdmaFault())
	u.readBytes.total += float64(readBytes + r.GetRpcBytes())
	u.lookupSeconds.total += seconds(r.GetLookupNs())
	u.advance(time.Now())
}

// recordGets counts the gets by which a report, which may be nil, exceeds the session's earlier ones. A report
// that is repeated or overtaken thus adds nothing.
func (m *Manager) recordGets(s *session, r *kvdv1.GetCounts) {
	if r == nil || !s.canRead || !s.namespace.GetEvict() {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	hits := max(s.mu.hits, r.GetHits())
	misses := max(s.mu.misses, r.GetMisses())
	m.cfg.Traffic.AddCacheCounts(s.namespace, traffic.CacheCounts{Hits: hits - s.mu.hits, Misses: misses - s.mu.misses})
	s.mu.usage.misses.total += float64(misses - s.mu.misses)
	s.mu.usage.advance(time.Now())
	s.mu.hits = hits
	s.mu.misses = misses
}

// recordWritten is like recordGets for the sum of the bytes that the client has written.
func (s *session) recordWritten(bytes uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if bytes <= s.mu.writtenBytes {
		return
	}
	s.mu.usage.writtenBytes.total += float64(bytes - s.mu.writtenBytes)
	s.mu.usage.advance(time.Now())
	s.mu.writtenBytes = bytes
}

// printable makes a client's text fit for an operator's terminal.
func printable(text string) string {
	if len(text) > maxDetailBytes {
		text = strings.ToValidUTF8(text[:maxDetailBytes], "") + "..."
	}
	return strings.Join(strings.FieldsFunc(text, unicode.IsControl), " ")
}

// usages yields the sessions that have sent a usage report.
func (t *sessionTable) usages(yield func(*session, usage) bool) {
	now := time.Now()
	for _, s := range t.all() {
		s.mu.Lock()
		// A client's read rates are normally recomputed when it sends a usage report, but an idle
		// client sends none. Recompute the rates if a report is overdue, or the client would appear
		// to keep reading at its last rate.
		if now.Sub(s.mu.usage.windowStart) > rateWindow+maxReportInterval {
			s.mu.usage.advance(now)
		}
		u := s.mu.usage
		s.mu.Unlock()
		if u.transport != "" && !yield(s, u) {
			return
		}
	}
}

func (m *Manager) collectUsage(ch chan<- prometheus.Metric) {
	counts := map[[3]string]float64{}
	for s, u := range m.sessions.usages {
		counts[[3]string{s.namespace.GetName(), u.transport, u.fallback}]++
	}
	for labels, n := range counts {
		ch <- prometheus.MustNewConstMetric(clientsDesc, prometheus.GaugeValue, n, labels[:]...)
	}
}

// Clients describes up to maxListedClients sessions of each namespace. It selects clients that use
// a fallback transport first and orders the rest by name, so that all nodes tend to list the same
// clients. Each job gets one session before any job gets a second.
func (m *Manager) Clients() []*kvdv1.ClientActivity {
	var all []*kvdv1.ClientActivity
	for s, u := range m.sessions.usages {
		all = append(all, &kvdv1.ClientActivity{
			Name:           s.client,
			Namespace:      s.namespace.GetName(),
			Transport:      u.transport,
			FallbackReason: u.detail,
			BytesPerSecond: u.readBytes.perSecond,

			LookupSecondsPerSecond: u.lookupSeconds.perSecond,
			WrittenBytesPerSecond:  u.writtenBytes.perSecond,
			MissesPerSecond:        u.misses.perSecond,
		})
	}
	slices.SortFunc(all, func(a, b *kvdv1.ClientActivity) int {
		return cmp.Or(cmp.Compare(b.FallbackReason, a.FallbackReason), cmp.Compare(a.Name, b.Name))
	})
	all = clientname.Interleave(all, (*kvdv1.ClientActivity).GetName)
	listed := map[string]int{}
	return slices.DeleteFunc(all, func(c *kvdv1.ClientActivity) bool {
		listed[c.Namespace]++
		return listed[c.Namespace] > maxListedClients
	})
}

// FencedClients returns the sorted names of up to maxListedClients fenced clients that have a
// session for a writable namespace. It omits those whose tokens do not allow writes anyway.
func (m *Manager) FencedClients(ctx context.Context, ns *kvdv1.NamespaceInfo) []string {
	// The sessions are listed first, so that none has a newer timeline than isFenced knows of.
	writers := slices.DeleteFunc(m.sessions.all(), func(s *session) bool {
		return s.namespace.GetId() != ns.GetId() || !s.writer.Load() || s.timeline.Load() == nil
	})
	if len(writers) == 0 {
		return nil
	}
	isFenced := m.cfg.Timelines.FencedTimelines(ctx, ns)
	var names []string
	for _, s := range writers {
		if isFenced(s.timeline.Load(), s.directory) {
			names = append(names, s.client)
		}
	}
	slices.Sort(names)
	names = slices.Compact(names)
	return names[:min(len(names), maxListedClients)]
}
