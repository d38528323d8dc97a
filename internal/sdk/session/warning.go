package session

import "time"

// warningInterval is the least time between two warnings of one kind.
const warningInterval = time.Minute

// WarnBlocked logs that a write has succeeded, but cannot be uploaded for now.
func (c *Cluster) WarnBlocked(cause string) {
	c.blockedWarning.Do(func() {
		c.cfg.Logger.Warn("writes are stored in the cluster but are not reaching the bucket",
			"namespace", c.cfg.Namespace, "cause", cause)
	})
}

func (c *Cluster) warnWaiting(cause error) {
	c.waitWarning.Do(func() {
		c.cfg.Logger.Warn("writes are waiting for room", "namespace", c.cfg.Namespace, "cause", cause.Error())
	})
}
