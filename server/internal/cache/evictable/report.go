package evictable

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// Each node reports to a namespace's evictor which keys it has seen read and written, and how much
// it can store. It does so every interval, and at once when a put takes the namespace over its
// limit. While values are being evicted, the reports therefore keep pace with the puts, however
// short an epoch is. A leader also adds its reads to each sample, so that a put on one node does not
// evict a value that is being read on another.

const (
	// idleInterval is the time between the reports of a node that has seen no reads or writes.
	idleInterval = 3 * interval
	// maxReportedReads limits the reads in one report. A node sends the report early when it is
	// half full, and ignores the reads that still do not fit.
	maxReportedReads = 1 << 16
	// maxEvictionWait limits how long an eviction delays the acknowledgment of a put.
	maxEvictionWait = 500 * time.Millisecond
	// ampleRoom is room that takes longer to fill than clients take to report their reads, even if they do not hurry.
	ampleRoom = 1 << 30
	// unlimited stands for a capacity that is not known. It leaves room for arithmetic.
	unlimited = 1 << 60
)

// A reporter collects a node's next report for one namespace. It is safe for concurrent use.
type reporter struct {
	capacityLimit atomic.Int64 // from the evictor's latest response

	mu        sync.Mutex
	reads     []*kvdv1.KeyRead
	lastWrite layout.KeyTag
	overLimit bool  // as of lastWrite, whose put then waits for the report
	hostWrote bool  // whether a client on this host has put since the last report
	refused   int64 // see kvdv1.EvictorReport.RefusedBytes
	sent      time.Time
	sending   bool
	// requested is closed when the next report has ended. It is nil unless somebody has asked for one.
	requested chan struct{}
}

func newReporter() *reporter {
	r := &reporter{}
	r.capacityLimit.Store(unlimited)
	return r
}

func (r *reporter) noteReads(reads []*kvdv1.KeyRead) (halfFull bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	room := maxReportedReads - len(r.reads)
	r.reads = append(r.reads, reads[:min(len(reads), room)]...)
	return len(r.reads) >= maxReportedReads/2
}

// takeReads removes the reads from the next report, and returns them.
func (r *reporter) takeReads() []*kvdv1.KeyRead {
	r.mu.Lock()
	defer r.mu.Unlock()
	reads := r.reads
	r.reads = nil
	return reads
}

func (r *reporter) noteWrite(tag layout.KeyTag, overLimit bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastWrite = tag
	r.overLimit = overLimit
}

func (r *reporter) noteHostWrite() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hostWrote = true
}

func (r *reporter) noteRefusal(size int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.refused = max(r.refused, size)
}

func (r *reporter) due() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.reads) > 0 || r.lastWrite != 0 || r.hostWrote || time.Since(r.sent) >= idleInterval
}

// request asks for a report that begins after the call. If start is true, the caller must start a sender.
func (r *reporter) request() (ended <-chan struct{}, start bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.requested == nil {
		r.requested = make(chan struct{})
	}
	start = !r.sending
	r.sending = true
	return r.requested, start
}

// next returns the requested report, and the channel to close afterwards. If there is none, the sender must exit.
func (r *reporter) next() (report *kvdv1.EvictorReport, ended chan<- struct{}) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.requested == nil {
		r.sending = false
		return nil, nil
	}
	report = &kvdv1.EvictorReport{Reads: r.reads, LastWrite: uint64(r.lastWrite), OverLimit: r.overLimit}
	report.RefusedBytes = r.refused
	r.refused = 0
	ended = r.requested
	r.reads = nil
	r.lastWrite = 0
	r.hostWrote = false
	r.requested = nil
	r.sent = time.Now()
	return report, ended
}

// limitOf returns the bytes that a namespace may hold, given the most that the caches allow.
func limitOf(ns *kvdv1.NamespaceInfo, capacityLimit int64) int64 {
	return int64(min(ns.GetStorageQuotaBytes(), uint64(capacityLimit)))
}

// limit returns this node's view of a namespace's limit.
func (s *reportService) limit(ns *kvdv1.NamespaceInfo) int64 {
	return limitOf(ns, s.namespaces.get(ns).reporter.capacityLimit.Load())
}

func (s *reportService) overLimit(ns *kvdv1.NamespaceInfo) bool {
	return s.cfg.Usage.Used(ns) > s.limit(ns)
}

// checkFits returns a status error if a value would not fit even in an empty namespace.
func (s *reportService) checkFits(ns *kvdv1.NamespaceInfo, size int64) error {
	limit := s.limit(ns)
	if size <= limit {
		return nil
	}
	remedy := fmt.Sprintf("run kvctl namespace set %s --storage-quota SIZE", shellword.Quote(ns.GetName()))
	if uint64(limit) < ns.GetStorageQuotaBytes() {
		remedy = "add cache nodes or drives"
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED,
		"the value and its record exceed the %s that namespace %s can hold; %s",
		humanize.IBytes(uint64(limit)), ns.GetName(), remedy)
}

// CheckPut implements kv.Evictor. It delays puts while the evictor is far behind or cannot be reached.
func (s *reportService) CheckPut(ns *kvdv1.NamespaceInfo, size int64) error {
	if err := s.checkFits(ns, size); err != nil {
		return err
	}
	if limit := s.limit(ns); s.cfg.Usage.Used(ns) > limit+limit/4 {
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, 10*time.Millisecond,
			"namespace %s is evicting values to meet its storage quota; retry later", ns.GetName())
	}
	return nil
}

// NoteRead implements kv.Evictor.
func (s *reportService) NoteRead(ns *kvdv1.NamespaceInfo, key []byte, found bool, appliedIndex uint64) {
	s.NoteReads(ns, []*kvdv1.KeyRead{{Tag: uint64(s.tagOf(key)), Found: found, AppliedIndex: appliedIndex}})
}

// NoteReads implements clientsession.Evictor.
func (s *reportService) NoteReads(ns *kvdv1.NamespaceInfo, reads []*kvdv1.KeyRead) {
	if halfFull := s.namespaces.get(ns).reporter.noteReads(reads); halfFull {
		s.requestReport(ns)
	}
}

// MayEvictSoon implements clientsession.Evictor.
func (s *reportService) MayEvictSoon(ns *kvdv1.NamespaceInfo) bool {
	limit := s.namespaces.get(ns).reporter.capacityLimit.Load()
	return limit == unlimited || limitOf(ns, limit)-s.cfg.Usage.Used(ns) < ampleRoom
}

// NoteWrite implements kv.Evictor.
func (s *reportService) NoteWrite(ns *kvdv1.NamespaceInfo, key []byte, acknowledge func()) {
	s.changed.Notify()
	overLimit := s.overLimit(ns)
	s.namespaces.get(ns).reporter.noteWrite(s.tagOf(key), overLimit)
	if !overLimit {
		acknowledge()
		return
	}
	reported := s.requestReport(ns)
	s.cfg.Life.Go(func(ctx context.Context) {
		defer acknowledge()
		select {
		case <-reported:
		case <-time.After(maxEvictionWait):
		case <-ctx.Done():
		}
	})
}

// noteHostWrites counts bytes that a client on this host has put, and reports whether the host is within its share.
func (s *reportService) noteHostWrites(ns *kvdv1.NamespaceInfo, bytes uint64) (withinShare bool) {
	state := s.namespaces.get(ns)
	if bytes > 0 {
		state.reporter.noteHostWrite()
	}
	return state.hostWrites.add(bytes)
}

// noteRefusal reports at once that this node has had no room for a value.
func (s *reportService) noteRefusal(ns *kvdv1.NamespaceInfo, size int64) {
	s.namespaces.get(ns).reporter.noteRefusal(size)
	s.requestReport(ns)
}

func (s *reportService) takeReads(ns *kvdv1.NamespaceInfo) []*kvdv1.KeyRead {
	return s.namespaces.get(ns).reporter.takeReads()
}

func (s *reportService) reportIfDue(_ context.Context, ns *kvdv1.NamespaceInfo) {
	if s.namespaces.get(ns).reporter.due() || s.seesExcess(ns) {
		s.requestReport(ns)
	}
}

// seesExcess is like overLimit, but false on a node without replicas, whose view only repeats that of the others.
func (s *reportService) seesExcess(ns *kvdv1.NamespaceInfo) bool {
	return len(s.cfg.Replicas.All()) > 0 && s.overLimit(ns)
}

// requestReport returns a channel that is closed when a new report has ended. Concurrent callers share that.
func (s *reportService) requestReport(ns *kvdv1.NamespaceInfo) <-chan struct{} {
	r := s.namespaces.get(ns).reporter
	ended, start := r.request()
	if start {
		s.cfg.Life.Go(func(ctx context.Context) {
			for report, ended := r.next(); report != nil; report, ended = r.next() {
				s.sendReport(ctx, ns, report)
				close(ended)
			}
		})
	}
	return ended
}

func (s *reportService) sendReport(ctx context.Context, ns *kvdv1.NamespaceInfo, report *kvdv1.EvictorReport) {
	report.NamespaceId = ns.GetId()
	report.NodeId = s.cfg.NodeID
	report.HostWrittenBytes = s.namespaces.get(ns).hostWrites.recent()
	report.CapacityBytes, _ = s.cfg.Tiers.Space(ns)
	if report.GetLastWrite() == 0 {
		report.OverLimit = s.seesExcess(ns)
	}
	// One attempt must outlast the evictor's own requests to a shard that is down.
	route := router.Route{Shard: s.evictorShard(ns), Timeout: 5 * callTimeout}
	resp, err := router.Call(ctx, s.cfg.Router, route, kvdv1.Evictable_Report_FullMethodName, report, s.local.Report)
	s.namespaces.get(ns).hostWrites.setShare(resp.GetWriteShareBytes()) // zero after an error
	if err == nil {
		s.namespaces.get(ns).reporter.capacityLimit.Store(resp.GetCapacityLimitBytes())
	} else if ctx.Err() == nil {
		s.cfg.Logger.Info("failed to reach a namespace's evictor; will retry", "namespace", ns.GetName(), "err", err)
	}
}
