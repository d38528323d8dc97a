package session

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// reportInterval is the longest that the client waits before reporting a one-sided read to the
	// node. The node may ask for a longer interval.
	reportInterval = time.Second
	// A node that is short of memory gets a report as soon as reportBatch reads are pending, but
	// at most once per minReportInterval.
	reportBatch       = 64
	minReportInterval = 20 * time.Millisecond
	// maxReportedKeys limits the keys in one report. Further reads are counted, but their keys are
	// not reported.
	maxReportedKeys = 4096
	// lookupReportDelay is how long lookups wait for a report of one-sided reads to carry them.
	lookupReportDelay = 5 * time.Second
	// closeReportTimeout bounds how long the final reports can delay Close.
	closeReportTimeout = 100 * time.Millisecond
)

// readLog collects a session's one-sided reads. The node cannot observe them, but needs them to
// decide what to keep in memory. The log takes no lock, so a read that races with readLog.drain may
// be reported with the key of an earlier read.
type readLog struct {
	reads, bytes atomic.Uint64
	keys         [maxReportedKeys]atomic.Uint64
	// connBytes and rpcBytes count the values that the one-sided connection and gRPC have carried.
	// Unlike bytes, they include those that the node had to load.
	connBytes, rpcBytes atomic.Uint64
	// The started channel is signaled when there is something to report. The batched channel is
	// signaled when there are reportBatch unreported reads.
	started, batched syncutil.Signal
}

func newReadLog() *readLog {
	return &readLog{started: syncutil.NewSignal(), batched: syncutil.NewSignal()}
}

// NoteRead records a one-sided read for the next report to the node.
func (s *Session) NoteRead(key layout.KeyTag, size int) { s.reads.add(key, size) }

// NoteBytes records that the one-sided connection has carried part of a value.
func (s *Session) NoteBytes(size int) {
	s.c.transports.bytes[s.Via].Add(uint64(size))
	if size > 0 && s.reads.connBytes.Add(uint64(size)) == uint64(size) {
		s.reads.started.Notify()
	}
}

// NoteRPCBytes records that gRPC has carried part of a value.
func (n *Node) NoteRPCBytes(size int) {
	n.c.transports.bytes[ViaGRPC].Add(uint64(size))
	if s := n.Live(); s != nil && size > 0 && s.reads.rpcBytes.Add(uint64(size)) == uint64(size) {
		s.reads.started.Notify()
	}
}

// NoteLookup records how long a request to the node for what the origin has took.
func (n *Node) NoteLookup(took time.Duration) {
	s := n.Live()
	if s == nil || took <= 0 {
		return
	}
	// A session may have no one-sided reads, whose report would carry this.
	if isFirst := s.lookupTime.Add(int64(took)) == int64(took); isFirst {
		time.AfterFunc(lookupReportDelay, s.reportLookups)
	}
}

func (s *Session) reportLookups() {
	if s.lookupTime.Load() > 0 && s.reads.reads.Load() == 0 && !s.ended.Load() {
		s.report(lookupReportDelay)
	}
}

// add records a read that found a value of the given size. It neither blocks nor allocates.
func (l *readLog) add(key layout.KeyTag, size int) {
	l.bytes.Add(uint64(size))
	n := l.reads.Add(1)
	if n <= maxReportedKeys {
		l.keys[n-1].Store(uint64(key))
	}
	switch n {
	case 1:
		l.started.Notify()
	case reportBatch:
		l.batched.Notify()
	}
}

// drain returns the key tags and usage counters not yet reported to the node, and resets the
// readLog.
func (l *readLog) drain() ([]uint64, *kvdv1.ClientUsage) {
	keys := make([]uint64, min(l.reads.Load(), maxReportedKeys))
	for i := range keys {
		keys[i] = l.keys[i].Load()
	}
	return keys, &kvdv1.ClientUsage{Reads: l.reads.Swap(0), ReadBytes: l.bytes.Swap(0)}
}

// runReports tells the node which keys were read one-sidedly, until the session's connection
// closes. It is idle while there are no reads to report.
func (s *Session) runReports() {
	batched := s.reads.batched // set to nil below while the node has spare memory
	interval := reportInterval
	for {
		select {
		case <-s.reads.started:
		case <-s.Conn.Done():
			return
		case <-s.c.ctx.Done():
			return
		}
		if !syncutil.Sleep(s.c.ctx, minReportInterval) {
			return
		}
		select {
		case <-batched:
		case <-time.After(interval - minReportInterval):
		case <-s.c.ctx.Done():
			return
		}
		batched = nil
		select {
		case <-s.reads.started: // this report covers it
		default:
		}
		resp := s.report(interval)
		if resp == nil {
			continue
		}
		interval = max(reportInterval, time.Duration(resp.GetIntervalMs())*time.Millisecond)
		if !resp.GetSpareMemory() {
			batched = s.reads.batched
		}
	}
}

// report tells the node about the reads since the last report. It returns nil on failure and does
// not retry, because a lost report affects only statistics and the choice of what to evict.
func (s *Session) report(timeout time.Duration) *kvdv1.ReportReadsResponse {
	ctx, cancel := context.WithTimeout(s.c.ctx, timeout)
	defer cancel()
	keys, usage := s.reads.drain()
	usage.LookupNs = uint64(s.lookupTime.Swap(0))
	usage.Transport = s.c.transports.names[s.Via]
	usage.ConnectionBytes = s.reads.connBytes.Swap(0)
	usage.RpcBytes = s.reads.rpcBytes.Swap(0)
	usage.Fallback = s.fallback()
	if usage.Fallback != "" {
		usage.FallbackDetail = s.reason()
	}
	usage.RdmaFault = s.rdmaFault()
	resp, _ := s.remote.Access.ReportReads(ctx, &kvdv1.ReportReadsRequest{SessionId: s.id, Hits: keys, Usage: usage})
	return resp
}

// announce tells the node which transport the session uses, even if there are no reads to report.
// It sleeps first so that a late report from the previous session cannot overwrite this one.
func (s *Session) announce() {
	if syncutil.Sleep(s.c.ctx, 2*reportInterval) && !s.ended.Load() {
		s.report(s.c.cfg.DialTimeout)
	}
}

// fallback returns the reason why s does not use a faster transport, or "" if no faster transport
// was an option.
func (s *Session) fallback() string {
	if s.remote.Relayed() {
		return "relayed"
	}
	for _, p := range s.stillSkipped() {
		if p.why.fallback() || (s.Conn == nil && s.c.cfg.Transport != TransportAuto) {
			return p.why.String()
		}
	}
	return ""
}

// rdmaFault returns why s does not use the host's RDMA device. It returns "" if there is none, if the
// configuration rules it out, or if s has been replaced.
func (s *Session) rdmaFault() string {
	for _, p := range s.stillSkipped() {
		if p.why != pathPlain && !s.Ended() && s.c.transports.list[p.transport].hasDevice() {
			return p.text
		}
	}
	return ""
}

// flushReports reports all remaining reads to the nodes, so that the reads of short-lived processes
// are counted too.
func flushReports(sessions []*Session) {
	var wg sync.WaitGroup
	for _, s := range sessions {
		if s.Conn != nil && s.reads.reads.Load() > 0 {
			wg.Go(func() { s.report(closeReportTimeout) })
		}
	}
	wg.Wait()
}
