package session

import (
	"bytes"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/storage/layout"
)

// CheckNewName returns conn.ErrInvalidKey if the namespace writes to an origin that cannot store key.
func (c *Cluster) CheckNewName(key []byte) error {
	ns := c.Namespace()
	if !ns.WritesBack {
		return nil
	}
	name := string(bytes.TrimSuffix(key, []byte("/")))
	err := layout.CheckNewName(name, ns.maxName)
	if err == nil {
		return nil
	}
	class := conn.ErrInvalidKey
	if errors.Is(err, layout.ErrNameTooLong) {
		class = conn.ErrKeyTooLong
	}
	return fmt.Errorf("%w: origin %s cannot store %.256q: %v", class, ns.Origin, key, err)
}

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
		c.cfg.Logger.Warn("writes are stored in the cluster but are not reaching the origin",
			"namespace", c.cfg.Namespace, "cause", cause)
	}
}

func (c *Cluster) warnWaiting(cause error) {
	if c.waitWarning.due() {
		c.cfg.Logger.Warn("writes are waiting for room", "namespace", c.cfg.Namespace, "cause", cause.Error())
	}
}
