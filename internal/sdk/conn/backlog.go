package conn

import (
	"cmp"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

// BacklogOf converts a node's report, which may be nil.
func BacklogOf(b *kvdv1.Backlog) kvd.Backlog {
	backlog := kvd.Backlog{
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
			Class:   cmp.Or(classes[e.GetDetail().GetReason()], kvd.ErrUnavailable),
			Detail:  e.GetDetail(),
			Message: e.GetMessage(),
		}
	}
	if e := b.GetLoss(); e != nil {
		backlog.Loss = &Error{Class: kvd.ErrPossibleLoss, Detail: e.GetDetail(), Message: e.GetMessage()}
	}
	return backlog
}
