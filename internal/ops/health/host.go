package health

import (
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// maxStalledShare is the share of the time that a node may repeatedly not run.
const maxStalledShare = 1.0 / 3

// checkHost reports what a node has noticed about its CPU, clock and disk.
func (c *checker) checkHost(st *kvdv1.StatusResponse, subject string, nodes []uint64) {
	if share := st.GetStalledShare(); share > maxStalledShare {
		c.add(Degraded, NodeSlow, nodes, fmt.Sprintf(
			"%s has run only %.0f%% of the time in the last seconds; check its CPU limit, "+
				"swapping and the other load on its host, or move its work away with kvctl drain %d",
			subject, 100*(1-share), st.GetNodeId()))
	}
	if skew := time.Duration(st.GetClockSkewMs()) * time.Millisecond; skew != 0 {
		direction := "ahead of"
		if skew < 0 {
			direction = "behind"
		}
		effect := "so it uses theirs for TTLs and deadlines"
		if st.GetClockUndecided() {
			effect = "and too few are running to tell which is right, so data expires late and tokens may expire early"
		}
		c.add(Degraded, ClockSkew, nodes, fmt.Sprintf(
			"the clock of %s is %s %s the other nodes', %s; synchronize the hosts' clocks, for example with chrony",
			subject, formatDuration(skew.Abs()), direction, effect))
	}
	if shards := st.GetShardsInDoubt(); len(shards) > 0 {
		c.add(Degraded, LogInDoubt, nodes, fmt.Sprintf(
			"%s could not read the last write to its log, so it votes in %s only once it has heard from the other replicas; "+
				"start them; only if one is lost for good, delete the file TORN in this node's data directory and restart it, "+
				"which can lose an acknowledged write, and never start the lost node with its old data again",
			subject, FormatShards(shards)), shards...)
	}
}
