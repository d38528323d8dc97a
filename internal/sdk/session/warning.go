package session

import (
	"sync"
	"time"
)

// warningInterval is the least time between two warnings of one kind.
const warningInterval = time.Minute

// A warning limits how often a lasting condition is logged.
type warning struct {
	mu     sync.Mutex
	logged time.Time
}

func (w *warning) due() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if time.Since(w.logged) < warningInterval {
		return false
	}
	w.logged = time.Now()
	return true
}

// WarnBlocked logs that a write has succeeded, but cannot be uploaded for now.
func (c *Cluster) WarnBlocked(cause string) {
	if c.blockedWarning.due() {
		c.cfg.Logger.Warn("writes are stored in the cluster but are not reaching the bucket",
			"namespace", c.cfg.Namespace, "cause", cause)
	}
}

func (c *Cluster) warnWaiting(cause error) {
	if c.waitWarning.due() {
		c.cfg.Logger.Warn("writes are waiting for room", "namespace", c.cfg.Namespace, "cause", cause.Error())
	}
}
