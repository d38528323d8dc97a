// Package audit records who has done what, in the node's log.
//
// A limit that dropped records would let a client hide a delete behind a flood of other requests. The
// limit therefore applies to the requests themselves: one that needs a record is admitted only if its
// caller has the budget for that, and its record is then always written. Only the records of denials
// can be dropped, since those change nothing. No caller can use another's budget.
package audit

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/credentials"
	grpcpeer "google.golang.org/grpc/peer"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// A Class is a kind of record. A caller has a budget for each, so that its writes cannot keep it from
// opening a session.
type Class int

const (
	// Changes are the writes and deletes under a URL.
	Changes Class = iota
	// Requests are sessions and administrative requests.
	Requests
	denials
)

// limits has each class's budget, in bytes.
var limits = [...]struct {
	perSecond rate.Limit
	burst     int
}{
	Changes:  {1 << 20, 32 << 20},   // about as many changes as S3 accepts under one prefix
	Requests: {256 << 10, 32 << 20}, // the burst is for all the sessions that a token may have
	denials:  {recordBytes, 100 * recordBytes},
}

const (
	// recordBytes estimates the size of a record without its keys or request.
	recordBytes   = 256
	sweepInterval = time.Minute
)

// A Caller is the sender of a request, as the log names it.
type Caller struct {
	identity
	address   string
	unlimited bool
}

type identity struct{ principal, tokenID, certificate string }

var anonymous = identity{principal: "anonymous"}

// CallerOf returns the caller of the RPC that has the context ctx, and was authenticated as p.
func CallerOf(ctx context.Context, p auth.Principal) Caller {
	// Limiting an operator would protect nothing, because it can create more tokens.
	c := Caller{identity: anonymous, unlimited: p.IsOperator()}
	switch {
	case p.Token != nil:
		c.principal = p.Token.Name()
		c.tokenID = p.ID()
	case p.Peer:
		c.principal = "node"
	}
	if from, ok := grpcpeer.FromContext(ctx); ok {
		c.address = from.Addr.String()
		if info, ok := from.AuthInfo.(credentials.TLSInfo); ok && len(info.State.PeerCertificates) > 0 {
			c.certificate = info.State.PeerCertificates[0].Subject.CommonName
		}
	}
	return c
}

// Anonymous reports whether the caller is a client with neither a token nor a certificate.
func (c Caller) Anonymous() bool { return c.identity == anonymous }

// A Log writes audit records. It is safe for concurrent use.
type Log struct {
	handler slog.Handler
	clock   clock.Clock

	mu      sync.Mutex
	budgets map[budgetKey]*budget
	swept   time.Time
}

type budgetKey struct {
	identity
	class Class
}

type budget struct {
	bytes   *rate.Limiter
	refused int // since the last sweep
}

// NewLog returns a Log that writes to log, whatever its level. The records have the time of c.
func NewLog(log *slog.Logger, c clock.Clock) *Log {
	return &Log{handler: log.Handler(), clock: c, budgets: map[budgetKey]*budget{}, swept: time.Now()}
}

// Admit charges the caller for a record whose keys or request have size bytes. If it returns a status error,
// the request must not be executed.
func (l *Log) Admit(c Caller, class Class, size int) error {
	if c.unlimited || l.charge(c, class, size) {
		return nil
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, 50*time.Millisecond,
		"token %s sends requests faster than its share of the audit log allows; retry later", c.tokenID)
}

func (l *Log) charge(c Caller, class Class, size int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	key := budgetKey{c.identity, class}
	b := l.budgets[key]
	if b == nil {
		b = &budget{bytes: rate.NewLimiter(limits[class].perSecond, limits[class].burst)}
		l.budgets[key] = b
	}
	allowed := b.bytes.AllowN(time.Now(), recordBytes+size)
	if !allowed {
		b.refused++
	}
	return allowed
}

// Record writes the record of an admitted request. The details are as for [slog.Logger.Log].
func (l *Log) Record(c Caller, action string, details ...any) {
	record := slog.NewRecord(l.clock.Now(), slog.LevelInfo, "audit", 0)
	record.Add("action", action, "principal", c.principal, "token_id", c.tokenID)
	if c.address != "" {
		record.Add("from", c.address)
	}
	if c.certificate != "" {
		record.Add("certificate", c.certificate)
	}
	record.Add(details...)
	_ = l.handler.Handle(context.Background(), record) // there is no other place to report a failure
}

// RecordDenial is like Record for a request that was denied. If the caller has had too many of those, it only
// counts the request.
func (l *Log) RecordDenial(c Caller, action string, details ...any) {
	if l.charge(c, denials, 0) {
		l.Record(c, action, details...)
	}
}

// Tick records the counted denials, and forgets idle callers. Call it every second.
func (l *Log) Tick() {
	for who, count := range l.sweep() {
		l.Record(Caller{identity: who}, "Suppressed", "denials", count)
	}
}

// sweep deletes the budgets that are full, and returns the number of each caller's denials that have no record.
func (l *Log) sweep() map[identity]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Since(l.swept) < sweepInterval {
		return nil
	}
	l.swept = time.Now()
	suppressed := map[identity]int{}
	for key, b := range l.budgets {
		if key.class == denials && b.refused > 0 {
			suppressed[key.identity] = b.refused
		}
		b.refused = 0
		if b.bytes.Tokens() >= float64(b.bytes.Burst()) {
			delete(l.budgets, key)
		}
	}
	return suppressed
}
