package conn

import (
	"fmt"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

const timelineFormat = "%x-%d-%d-%d-%t:%s"

// lastDropFormat follows the rest of a timeline that has a last drop. Only a gateway's timeline can.
const lastDropFormat = " %d"

// FormatTimeline returns the text form of t, which is empty if t is nil.
func FormatTimeline(t *kvdv1.Timeline) kvd.Timeline {
	if t == nil {
		return ""
	}
	text := fmt.Sprintf(timelineFormat, t.GetSeedDigest(), t.GetGeneration(),
		t.GetNamespaceId(), t.GetLastRollback(), t.GetGateway(), t.GetClusterDigest())
	if t.GetLastDrop() != 0 {
		text += fmt.Sprintf(lastDropFormat, t.GetLastDrop())
	}
	return kvd.Timeline(text)
}

// ParseTimeline is the inverse of FormatTimeline.
func ParseTimeline(text kvd.Timeline) (*kvdv1.Timeline, error) {
	if text == "" {
		return nil, nil
	}
	t := &kvdv1.Timeline{}
	unread := strings.NewReader(string(text))
	_, err := fmt.Fscanf(unread, timelineFormat,
		&t.SeedDigest, &t.Generation, &t.NamespaceId, &t.LastRollback, &t.Gateway, &t.ClusterDigest)
	if err == nil && unread.Len() > 0 {
		_, err = fmt.Fscanf(unread, lastDropFormat, &t.LastDrop)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: timeline %q is not one that a Client has returned", kvd.ErrInvalid, text)
	}
	return t, nil
}
