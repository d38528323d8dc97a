package conn

import (
	"cmp"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Backlog describes dirty writes and deletes. Package client re-exports and documents it.
type Backlog struct {
	Changes    int64         `json:"changes"`
	Bytes      int64         `json:"bytes"`
	SentBytes  int64         `json:"sent_bytes"`
	Age        time.Duration `json:"age_ns"`
	Limit      int64         `json:"limit_bytes"`
	BlockedKey string        `json:"blocked_key,omitempty"`
	Err        error         `json:"-"`
	Loss       error         `json:"-"`

	Replaced     int64  `json:"replaced_objects"`
	LastReplaced string `json:"last_replaced_key,omitempty"`
}

// BacklogOf converts a node's report, which may be nil.
func BacklogOf(b *kvdv1.Backlog) Backlog {
	backlog := Backlog{
		Changes:      b.GetChanges(),
		Bytes:        b.GetBytes(),
		SentBytes:    b.GetSentBytes(),
		Limit:        b.GetLimitBytes(),
		Age:          time.Duration(b.GetAgeMs()) * time.Millisecond,
		BlockedKey:   string(b.GetBlockedKey()),
		Replaced:     b.GetReplacements().GetObjects(),
		LastReplaced: string(b.GetReplacements().GetLastKey()),
	}
	if e := b.GetError(); e != nil {
		backlog.Err = &Error{
			Class: cmp.Or(classes[e.GetDetail().GetReason()], ErrUnavailable), Detail: e.GetDetail(), Message: e.GetMessage(),
		}
	}
	if e := b.GetLoss(); e != nil {
		backlog.Loss = &Error{Class: ErrPossibleLoss, Detail: e.GetDetail(), Message: e.GetMessage()}
	}
	return backlog
}
