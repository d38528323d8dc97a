package health

import (
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/internal/shellword"
)

// A listing is overdue once it is older than both overduePeriods refresh intervals and
// minOverdueAge, which leaves time for a long listing under a short interval.
const (
	overduePeriods = 3
	minOverdueAge  = time.Hour
)

// checkListings reports the cache namespaces that have stopped following their origins.
func (c *checker) checkListings() {
	seen := map[string]bool{} // two nodes report a namespace while its leader changes
	for _, n := range c.cluster.Nodes {
		for _, l := range n.Listings {
			if !seen[l.GetNamespace()] {
				c.checkListing(l)
			}
			seen[l.GetNamespace()] = true
		}
	}
}

func (c *checker) checkListing(l *kvdv1.ListingStatus) {
	age := time.Duration(l.GetAgeMs()) * time.Millisecond
	period := time.Duration(l.GetRefreshEveryMs()) * time.Millisecond
	switch {
	case l.GetRefreshError() != "":
		level := Degraded
		if period == 0 {
			level = Info // whoever asked for the refresh has seen the error
		}
		c.add(level, RefreshFailed, nil, fmt.Sprintf(
			"%s serves a listing from %s ago, because its refresh failed (%s); to try again, "+
				"run kvctl -n %s refresh %s",
			objecturl.Describe(l.GetNamespace()), formatDuration(age), l.GetRefreshError(),
			shellword.Quote(l.GetNamespace()), shellword.Quote(string(l.GetFailedPrefix()))))
	case period > 0 && age > max(overduePeriods*period, minOverdueAge):
		c.add(Degraded, ListingOverdue, nil, fmt.Sprintf(
			"%s serves a listing from %s ago, but should refresh every %s; see kvctl -n %s jobs, "+
				"or raise --refresh-every",
			objecturl.Describe(l.GetNamespace()), formatDuration(age), formatDuration(period),
			shellword.Quote(l.GetNamespace())))
	}
}
