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
	// reportInterval is the longest that the client waits before reporting a read to the
	// node. The node may ask for a longer interval.
	reportInterval = time.Second
	// A node that is short of memory gets a report as soon as reportBatch reads are pending, but
	// at most once per minReportInterval. In a namespace that evicts, minReportInterval also
	// replaces reportInterval, because a value whose reads are not reported yet looks unused.
	reportBatch       = 64
	minReportInterval = 20 * time.Millisecond
	// maxReportedKeys limits the keys in one report. Further reads are counted, but their keys are
	// not reported.
	maxReportedKeys = 4096
	// lookupReportDelay is how long lookups wait for a report of reads to carry them.
	lookupReportDelay = 5 * time.Second
	// closeReportTimeout bounds how long the final reports can delay Close.
	closeReportTimeout = 100 * time.Millisecond
)

// readLog collects a session's READs. The node cannot observe them, but needs them for its metrics
// and to decide what to keep in memory. A hit takes no lock, so one that races with
// readLog.drain may be reported with the key of an earlier read.
type readLog struct {
	hits atomic.Uint64
	keys [maxReportedKeys]atomic.Uint64 // of the first hits
	// readBytes and rpcBytes count the bytes of values that READs and gRPC have carried.
	readBytes [kvdv1.NumTiers]atomic.Uint64
	rpcBytes  atomic.Uint64
	// The started channel is signaled when there is something to report. The batched channel is
	// signaled when there are reportBatch unreported reads.
	started, batched syncutil.Signal
	closed           syncutil.Signal // signaled when the session has been closed

	keyReadsMu sync.Mutex
	keyReads   []*kvdv1.KeyRead
}

func newReadLog() *readLog {
	return &readLog{started: syncutil.NewSignal(), batched: syncutil.NewSignal(), closed: syncutil.NewSignal()}
}

// NoteHit records that READs have found a key in the node's memory, so that the node keeps it there.
func (s *Session) NoteHit(key layout.KeyTag) { s.reads.addHit(key) }

// NoteKeyRead records that READs have looked up a key's record, if the namespace evicts. See
// kvdv1.KeyRead for the arguments.
func (s *Session) NoteKeyRead(key layout.KeyTag, found bool, appliedIndex uint64) {
	if s.evicts() {
		s.reads.addKeyRead(&kvdv1.KeyRead{Tag: uint64(key), Found: found, AppliedIndex: appliedIndex})
	}
}

func (s *Session) evicts() bool {
	ns := s.c.Namespace()
	return ns != nil && ns.Evicts
}

// NoteBytes records that READs have carried part of a value, which was found in the given tier.
func (s *Session) NoteBytes(tier kvdv1.Tier, size int) {
	s.c.transports.bytes[s.Via].Add(uint64(size))
	isKnown := tier >= 0 && int(tier) < kvdv1.NumTiers // a newer node may have more tiers
	if isKnown && size > 0 && s.reads.readBytes[tier].Add(uint64(size)) == uint64(size) {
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
	// A session may have no reads, whose report would carry this.
	if isFirst := s.lookupTime.Add(int64(took)) == int64(took); isFirst {
		time.AfterFunc(lookupReportDelay, s.reportLookups)
	}
}

func (s *Session) reportLookups() {
	if s.lookupTime.Load() > 0 && !s.reads.pending() && !s.ended.Load() {
		s.report(lookupReportDelay)
	}
}

// addHit neither blocks nor allocates.
func (l *readLog) addHit(key layout.KeyTag) {
	n := l.hits.Add(1)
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

func (l *readLog) addKeyRead(read *kvdv1.KeyRead) {
	l.keyReadsMu.Lock()
	defer l.keyReadsMu.Unlock()
	if len(l.keyReads) == 0 {
		l.started.Notify()
	}
	if len(l.keyReads) < maxReportedKeys {
		l.keyReads = append(l.keyReads, read)
	}
}

// drainKeyReads returns the lookups not yet reported to the node, and forgets them.
func (l *readLog) drainKeyReads() []*kvdv1.KeyRead {
	l.keyReadsMu.Lock()
	defer l.keyReadsMu.Unlock()
	reads := l.keyReads
	l.keyReads = nil
	return reads
}

// drain returns the key tags and usage counters not yet reported to the node, and resets the
// readLog.
func (l *readLog) drain() ([]uint64, *kvdv1.ClientUsage) {
	keys := make([]uint64, min(l.hits.Swap(0), maxReportedKeys))
	for i := range keys {
		keys[i] = l.keys[i].Load()
	}
	usage := &kvdv1.ClientUsage{ReadBytes: make([]uint64, kvdv1.NumTiers), RpcBytes: l.rpcBytes.Swap(0)}
	for tier := range l.readBytes {
		usage.ReadBytes[tier] = l.readBytes[tier].Swap(0)
	}
	return keys, usage
}

// pending reports whether there are READs that the node has not been told of.
func (l *readLog) pending() bool {
	for tier := range l.readBytes {
		if l.readBytes[tier].Load() > 0 {
			return true
		}
	}
	return l.hits.Load() > 0
}

// runReports tells the node what was read, until the session is closed. It is idle while there are
// no reads to report.
func (s *Session) runReports() {
	batched := s.reads.batched  // set to nil below while the node has spare memory
	var requested time.Duration // the interval that the node has asked for
	for {
		select {
		case <-s.reads.started:
		case <-s.reads.closed:
			return
		case <-s.c.ctx.Done():
			return
		}
		if !syncutil.Sleep(s.c.ctx, minReportInterval) {
			return
		}
		interval := max(reportInterval, requested)
		delay := interval
		if s.evicts() {
			delay = requested
		}
		select {
		case <-batched:
		case <-time.After(delay - minReportInterval):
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
		requested = time.Duration(resp.GetIntervalMs()) * time.Millisecond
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
	usage.Fallback = s.fallback()
	if usage.Fallback != "" {
		usage.FallbackDetail = s.reason()
	}
	usage.RdmaFault = s.rdmaFault()
	req := &kvdv1.ReportReadsRequest{SessionId: s.id, Hits: keys, KeyReads: s.reads.drainKeyReads(), Usage: usage}
	resp, _ := s.remote.Access.ReportReads(ctx, req)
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
		if s.reads.pending() {
			wg.Go(func() { s.report(closeReportTimeout) })
		}
	}
	wg.Wait()
}
