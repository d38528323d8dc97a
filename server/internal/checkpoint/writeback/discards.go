package writeback

import (
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// maxDiscards is the number of discarded keys that a leader remembers.
const maxDiscards = 1024

// discards lists the keys that an operator has discarded during a leader's term. A discard removes
// changes from the queue just as an upload does, so without this list, a flush that was waiting for
// those changes would report success. The list is safe for concurrent use.
type discards struct {
	mu     sync.Mutex
	latest []discard // oldest first
}

type discard struct {
	name  []byte
	index uint64 // of the key's oldest change
	time  time.Time
}

func (d *discards) add(c *kvdv1.Change) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.latest) == maxDiscards {
		d.latest = d.latest[1:]
	}
	d.latest = append(d.latest, discard{name: layout.WriteBackName(c.Key), index: c.Index, time: time.Now()})
}

// report sets b.Error if one of the changes under a prefix that b covers has been discarded. It
// also sets the age of the latest such discard, so that the client can ignore one from before its
// flush.
func (d *discards) report(b *kvdv1.Backlog, prefix []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, e := range slices.Backward(d.latest) {
		if e.index > b.GetThrough() || !layout.NameHasPrefix(e.name, prefix) {
			continue
		}
		b.Error = rpcerr.Item(rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT,
			"the change of %q was discarded with kvctl resolve before it reached the bucket; write it again", e.name))
		b.ErrorAgeMs = time.Since(e.time).Milliseconds()
		return
	}
}
