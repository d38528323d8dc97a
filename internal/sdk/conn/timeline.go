package conn

import (
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Timeline is the text form of a kvdv1.Timeline. Package client re-exports and documents it.
type Timeline string

const timelineFormat = "%x-%d-%d-%d-%t:%s"

// FormatTimeline returns the text form of t, which is empty if t is nil.
func FormatTimeline(t *kvdv1.Timeline) Timeline {
	if t == nil {
		return ""
	}
	return Timeline(fmt.Sprintf(timelineFormat,
		t.GetHashSeed(), t.GetGeneration(), t.GetNamespaceId(), t.GetLastRollback(), t.GetGateway(), t.GetClusterId()))
}

// ParseTimeline is the inverse of FormatTimeline.
func ParseTimeline(text Timeline) (*kvdv1.Timeline, error) {
	if text == "" {
		return nil, nil
	}
	t := &kvdv1.Timeline{}
	_, err := fmt.Sscanf(string(text), timelineFormat,
		&t.HashSeed, &t.Generation, &t.NamespaceId, &t.LastRollback, &t.Gateway, &t.ClusterId)
	if err != nil {
		return nil, fmt.Errorf("%w: timeline %q is not one that a Client has returned", ErrInvalid, text)
	}
	return t, nil
}
