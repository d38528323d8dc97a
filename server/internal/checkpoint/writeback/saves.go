package writeback

import (
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
)

// describeSaves says when the jobs of a namespace last saved, and when the origin last had all their changes.
func describeSaves(queue fsm.Queue, originURL string, now time.Time) (described []*kvdv1.DirectorySave) {
	saves, _ := queue.Saves() // the replica reports its own storage errors
	for _, save := range saves {
		d := &kvdv1.DirectorySave{Url: prefixURL(originURL, save.Directory), AgeMs: max(now.UnixMilli()-save.SavedAt, 0)}
		if save.BehindSince != 0 {
			d.BehindMs = new(max(now.UnixMilli()-save.BehindSince, 0))
		}
		described = append(described, d)
	}
	return described
}
