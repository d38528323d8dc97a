package auth

import (
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// trustPeriod is how long a node keeps accepting tokens while it cannot learn of revocations.
	// It gives an operator a day to bring servers back before jobs stop.
	trustPeriod = 24 * time.Hour
	// trustSaveInterval is how often the time at which the tokens were last known to be current is
	// saved. A restart can shorten trustPeriod by this much.
	trustSaveInterval = time.Minute
	trustFile         = "trust.json"
)

var (
	errTokensOutdated = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, time.Second,
		"node cannot check tokens, because no revocation could reach it for %v; start the servers, "+
			"or use their successor if they were replaced", trustPeriod)
	errTokensUnconfirmed = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond,
		"node cannot check tokens until it has caught up with the servers; retry later or on another node")
)

// Trust limits how long a node accepts tokens without knowing whether they have been revoked. That
// time, the trust period, starts whenever the node confirms that its tokens are current. A restart
// does not extend it. Trust is safe for concurrent use, except that calls of Renew must not
// overlap.
type Trust struct {
	fs        vfs.FS
	path      string
	freshness Freshness
	clock     clock.Clock

	// confirmed is when the tokens were last known to be current, in Unix milliseconds.
	confirmed atomic.Int64
	// saved is the value of confirmed that was last written to disk.
	saved int64
}

// NewTrust returns a Trust that records in dir when the node's tokens were last known to be
// current.
func NewTrust(fs vfs.FS, dir string, freshness Freshness, c clock.Clock) *Trust {
	return &Trust{fs: fs, path: fs.PathJoin(dir, trustFile), freshness: freshness, clock: c}
}

// Load reads when the node's tokens were last known to be current, as saved by an earlier process.
func (t *Trust) Load() error {
	err := datadir.ReadRecord(t.fs, t.path, &t.saved)
	t.confirmed.Store(min(t.saved, t.now()))
	return err
}

func (t *Trust) now() int64 { return t.clock.Now().UnixMilli() }

// Check returns a status error unless the node may accept access tokens. It may if it is able to
// learn of token revocations now, or was able to less than trustPeriod ago.
func (t *Trust) Check() error {
	confirmed := t.confirmed.Load()
	switch {
	case t.now() < t.deadline(), t.confirm():
		return nil
	case confirmed == 0:
		return errTokensUnconfirmed
	}
	return errTokensOutdated
}

// Deadline returns when a node that cannot learn of token revocations stops accepting access
// tokens, in Unix milliseconds. It returns zero if the node can learn of revocations now, or if it
// is new and never could.
func (t *Trust) Deadline() int64 {
	if t.confirm() || t.confirmed.Load() == 0 {
		return 0
	}
	return t.deadline()
}

func (t *Trust) deadline() int64 { return t.confirmed.Load() + trustPeriod.Milliseconds() }

func (t *Trust) confirm() bool {
	now := t.now()
	current := t.freshness.ReceivesRevocations()
	if current {
		t.confirmed.Store(now)
	}
	return current
}

// Renew restarts the period for which the node accepts access tokens, if the node is able to learn
// of token revocations now. Once per trustSaveInterval, it saves the period's start to disk.
func (t *Trust) Renew() error {
	t.confirm()
	confirmed := t.confirmed.Load()
	if confirmed >= t.saved && confirmed-t.saved < trustSaveInterval.Milliseconds() {
		return nil
	}
	// Record the time as saved even if the write fails. Otherwise every call would retry the write
	// on a failing disk, instead of one call per trustSaveInterval.
	t.saved = confirmed
	return datadir.WriteRecord(t.fs, t.path, confirmed)
}
