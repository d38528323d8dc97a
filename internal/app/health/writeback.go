package health

import (
	"fmt"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

const (
	// An upload that fails for a reason that may pass is reported once the backlog is retriedAge old. One
	// that does not fail is reported at overdueAge.
	retriedAge = 10 * time.Second
	overdueAge = time.Hour
)

// checkBacklogs reports the writable namespaces whose writes are not reaching their origins.
func (c *checker) checkBacklogs() {
	seen := map[string]bool{} // two nodes report a namespace while its leader changes
	for _, n := range c.cluster.Nodes {
		for _, b := range n.Backlogs {
			if !seen[b.GetNamespace()] {
				c.checkBacklog(b)
			}
			seen[b.GetNamespace()] = true
		}
	}
}

func (c *checker) checkBacklog(b *kvdv1.Backlog) {
	age := time.Duration(b.GetAgeMs()) * time.Millisecond
	state := fmt.Sprintf("the origin of namespace %s lacks %d changes (%s), the oldest from %s ago",
		b.GetNamespace(), b.GetChanges(), humanize.IBytes(uint64(b.GetBytes())), formatDuration(age))
	reason := b.GetError().GetDetail().GetReason()
	mayPass := reason == kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE || reason == kvdv1.ErrorDetail_REASON_NOT_READY
	switch {
	case reason == kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT:
		c.add(Degraded, UploadConflict, nil, state+": "+b.GetError().GetMessage())
	case b.GetError() != nil && (!mayPass || age >= retriedAge):
		c.add(Degraded, UploadBlocked, nil, state+": "+b.GetError().GetMessage())
	case b.GetChanges() > 0 && b.GetBytes() >= b.GetLimitBytes():
		c.add(Info, DirtyLimitReached, nil, fmt.Sprintf(
			"%s, so writes wait for it; to absorb larger bursts, run kvctl namespace set %s --dirty-limit SIZE", state, b.GetNamespace()))
	}
	if b.GetError() == nil && age >= overdueAge {
		c.add(Degraded, UploadOverdue, nil, fmt.Sprintf("%s; kvctl -n %s flush shows the progress", state, b.GetNamespace()))
	}
}
