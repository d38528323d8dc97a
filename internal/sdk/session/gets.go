package session

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// Only a client knows whether a get has hit. No node sees a one-sided get, and a leader that has
// returned a record does not learn whether the value's chunks could be read. In a namespace that
// evicts, the client therefore counts its hits and misses, and reports them to one server. It never
// reports them to a cache node, because cache nodes come and go.
//
// A report holds the sum of everything that the client has reported in the session, and the server
// counts the increase. The client keeps using that session until it ends, so a report that has timed
// out is covered by the next one, and counts once whether or not it has arrived. When the session
// ends, the gets that it has not acknowledged are reported in another session.
//
// The same reports carry the bytes that the client has written, in any kind of namespace. They serve
// only to show the client's rate, so Close waits for a last report only if the client has counted gets.

// getReportTimeout bounds one report of gets, and thus how long the last one can delay Close.
const getReportTimeout = time.Second

type getCounts struct{ hits, misses, writtenBytes uint64 }

// A getLog counts a client's hits, misses and written bytes. It is safe for concurrent use.
type getLog struct {
	hits, misses atomic.Uint64
	writtenBytes atomic.Uint64
	unreported   syncutil.Signal
	start        sync.Once // starts Cluster.runGetReports

	mu           sync.Mutex // held during a report
	recipient    *Session
	acknowledged getCounts // by all sessions
	earlier      getCounts // the part of acknowledged that went to the sessions before recipient
}

func (l *getLog) hasGets() bool { return l.hits.Load() > 0 || l.misses.Load() > 0 }

// NoteGets counts gets in a namespace that evicts. It does not block.
func (c *Cluster) NoteGets(hits, misses uint64) {
	c.gets.hits.Add(hits)
	c.gets.misses.Add(misses)
	c.scheduleGetReport()
}

// NoteWritten counts bytes of values that the client has written. It does not block.
func (c *Cluster) NoteWritten(bytes uint64) {
	c.gets.writtenBytes.Add(bytes)
	c.scheduleGetReport()
}

func (c *Cluster) scheduleGetReport() {
	c.gets.unreported.Notify()
	c.gets.start.Do(func() { c.Go(c.runGetReports) })
}

// runGetReports reports gets until the Cluster is closed. It is idle while there are none to report.
func (c *Cluster) runGetReports() {
	interval := reportInterval
	for {
		select {
		case <-c.gets.unreported:
		case <-c.ctx.Done():
			return
		}
		if !syncutil.Sleep(c.ctx, interval) {
			return
		}
		requested, delivered := c.reportGets()
		if !delivered {
			c.gets.unreported.Notify()
		}
		interval = max(reportInterval, requested)
	}
}

// reportGets makes one attempt to report the gets that no server has acknowledged. It returns the
// interval between reports that the server asks for, if any, and whether all gets were delivered.
func (c *Cluster) reportGets() (interval time.Duration, delivered bool) {
	ctx, cancel := context.WithTimeout(c.ctx, getReportTimeout)
	defer cancel()
	l := &c.gets
	l.mu.Lock()
	defer l.mu.Unlock()
	total := getCounts{hits: l.hits.Load(), misses: l.misses.Load(), writtenBytes: l.writtenBytes.Load()}
	if total == l.acknowledged {
		return 0, true
	}
	if l.recipient == nil || l.recipient.Ended() {
		l.recipient = c.chooseServer()
		l.earlier = l.acknowledged
	}
	if l.recipient == nil {
		return 0, false
	}
	resp, err := l.recipient.remote.Access.ReportReads(ctx, &kvdv1.ReportReadsRequest{
		SessionId:    l.recipient.id,
		Gets:         &kvdv1.GetCounts{Hits: total.hits - l.earlier.hits, Misses: total.misses - l.earlier.misses},
		WrittenBytes: total.writtenBytes - l.earlier.writtenBytes,
	})
	if err != nil {
		return 0, false
	}
	l.acknowledged = total
	return time.Duration(resp.GetIntervalMs()) * time.Millisecond, true
}

// chooseServer returns a session with a server, or nil. Clients spread their choices over the servers.
func (c *Cluster) chooseServer() *Session {
	sessions := slices.DeleteFunc(c.Members.Sessions(), func(s *Session) bool { return !s.withServer() })
	if len(sessions) == 0 {
		return nil
	}
	return sessions[c.ClientID()%uint64(len(sessions))]
}
