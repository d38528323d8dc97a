package conn

import (
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

const timelineFormat = "%x-%d-%d-%d-%t:%s"

// FormatTimeline returns the text form of t, which is empty if t is nil.
func FormatTimeline(t *kvdv1.Timeline) kvd.Timeline {
	if t == nil {
		return ""
	}
	return kvd.Timeline(fmt.Sprintf(timelineFormat,
		t.GetHashSeed(), t.GetGeneration(), t.GetNamespaceId(), t.GetLastRollback(), t.GetGateway(), t.GetClusterId()))
}

// ParseTimeline is the inverse of FormatTimeline.
func ParseTimeline(text kvd.Timeline) (*kvdv1.Timeline, error) {
	if text == "" {
		return nil, nil
	}
	t := &kvdv1.Timeline{}
	_, err := fmt.Sscanf(string(text), timelineFormat,
		&t.HashSeed, &t.Generation, &t.NamespaceId, &t.LastRollback, &t.Gateway, &t.ClusterId)
	if err != nil {
		return nil, fmt.Errorf("%w: timeline %q is not one that a Client has returned", kvd.ErrInvalid, text)
	}
	return t, nil
}
