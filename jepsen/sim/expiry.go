package sim

import (
	"time"

	"github.com/kvd-io/kvd/jepsen/history"
)

// expiry tracks the expiration of one value.
type expiry struct {
	at      time.Time   // earliest time at which the value may appear expired
	from    int64       // the same instant in logical time; 0 until reached
	removal *history.Op // the delete that models the expiry; nil if the put failed or is in flight
}

// mayExpire models the expiry of the value written by op as a delete with an unknown outcome, which
// may take effect at any time after the TTL, or never.
func (s *sim) mayExpire(a *actor, op *history.Op) {
	e := a.expiry
	a.expiry = nil
	if e == nil {
		return
	}
	switch op.Outcome {
	case history.OK:
		e.removal = &history.Op{Kind: history.Drop, Expect: op.Version}
	case history.Unknown:
		e.removal = &history.Op{Kind: history.Del} // unconditional, since the put returned no version
	default:
		return
	}
	e.removal.Process = expirer
	e.removal.Client = "expiry"
	e.removal.Transport = "simnic"
	e.removal.Outcome = history.Unknown
	e.removal.Key, e.removal.Shard = op.Key, op.Shard
}

// markExpired assigns a logical time to each expiry that has become due.
func (s *sim) markExpired() {
	for _, e := range s.expiries {
		if e.from == 0 && !time.Now().Before(e.at) {
			s.logicalTime++
			e.from = s.logicalTime
		}
	}
}

// removals returns a synthetic delete operation for each value whose TTL has elapsed.
func (s *sim) removals() (list []*history.Op) {
	for _, e := range s.expiries {
		if e.removal == nil || e.from == 0 {
			continue
		}
		e.removal.ID = uint64(len(s.ops) + len(list) + 1)
		e.removal.Call = e.from
		e.removal.Return = e.from
		list = append(list, e.removal)
	}
	return list
}

// usesTTL reports whether values of key may have a TTL. Such keys get only puts and gets. A get
// checks expiry on the reader's clock, but conditional writes and deletes use their proposal time,
// so mixing them is not linearizable around the expiry. kvd does not guarantee linearizability in
// that case.
func (s *sim) usesTTL(key string) bool { return s.opt.ttl && (key[len(key)-1]-'0')%2 == 0 }

// expirer is the process ID under which TTL expirations are recorded in the history.
const expirer = 1000
