package health

import (
	"fmt"
	"maps"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// nearLimitPercent is the use of a fixed limit from which the cluster is degraded.
const nearLimitPercent = 80

var limitTexts = map[kvdv1.FixedLimit_Kind]struct{ what, remedy string }{
	kvdv1.FixedLimit_KIND_NAMESPACES:     {"namespaces", "drop some with kvctl namespace drop NAME, or grant wider URLs"},
	kvdv1.FixedLimit_KIND_TOKENS:         {"tokens", "revoke some with kvctl token revoke ID"},
	kvdv1.FixedLimit_KIND_NODES:          {"nodes", "put further hosts in another cluster"},
	kvdv1.FixedLimit_KIND_SESSIONS:       {"sessions on a node", "share one client per process"},
	kvdv1.FixedLimit_KIND_TOKEN_SESSIONS: {"sessions of one token on a node", "give each job its own token"},
	kvdv1.FixedLimit_KIND_TAGS:           {"tags of ", "delete some with kvctl tag URL --delete NAME"},
	kvdv1.FixedLimit_KIND_TAG_BYTES:      {"bytes for the tags under ", "delete some with kvctl tag URL --delete NAME"},
}

// checkLimits reports the fixed limits that are nearly reached, each by its highest use on any node.
func (c *checker) checkLimits() {
	highest := map[kvdv1.FixedLimit_Kind]*kvdv1.FixedLimit{}
	for _, n := range c.cluster.Nodes {
		for _, l := range n.Status.GetLimits() {
			isNear := 100*l.GetUsed() >= nearLimitPercent*l.GetLimit()
			if isNear && l.GetUsed() > highest[l.GetKind()].GetUsed() {
				highest[l.GetKind()] = l
			}
		}
	}
	for _, kind := range slices.Sorted(maps.Keys(highest)) {
		l := highest[kind]
		text := limitTexts[kind]
		c.add(Degraded, NearLimit, nil,
			fmt.Sprintf("%d of at most %d %s%s are in use; %s", l.GetUsed(), l.GetLimit(), text.what, l.GetUrl(), text.remedy))
	}
}
