package health

import (
	"cmp"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// checkState reports a cluster that does not hold its state, or cannot keep it current.
func (c *checker) checkState() {
	var lease *kvdv1.StateLease
	contested := false
	unused := true
	for _, n := range c.cluster.Nodes {
		state := n.Status.GetState()
		if state == nil {
			continue
		}
		// A cluster's lease status only ever increases, so the highest one that a node reports is
		// the latest.
		if lease == nil || state.GetLease().GetStatus() > lease.GetStatus() {
			lease = state.GetLease()
		}
		unused = unused && state.GetUnused()
		contested = contested || state.GetContested()
		if cause := cmp.Or(state.GetFault(), state.GetSaveFault()); cause != "" {
			c.add(Degraded, StateFailing, []uint64{n.NodeID}, describeStateFault(state, cause))
		}
	}
	switch {
	case lease == nil, lease.GetStatus() == kvdv1.StateLease_STATUS_HELD:
	case lease.GetStatus() == kvdv1.StateLease_STATUS_REPLACED:
		c.add(Unavailable, Replaced, nil, fmt.Sprintf(
			"this cluster was replaced by %s, which now holds state %s; it refuses writes to origins and uploads "+
				"nothing, so copy out any writes that an origin lacks, and stop it", lease.GetLeaseHolder(), lease.GetName()))
	case unused:
		c.add(Degraded, AwaitingLease, nil, fmt.Sprintf(
			"this cluster does not use state %s yet, so a successor would have nothing; start every server with "+
				"--state %[1]s", lease.GetName()))
	case contested:
		c.add(Degraded, AwaitingLease, nil, fmt.Sprintf(
			"this cluster only serves reads, because %s is running and holds state %s; stop one of them, "+
				"or start this one with empty disks and another --state", lease.GetLeaseHolder(), lease.GetName()))
	default:
		c.add(Degraded, AwaitingLease, nil, fmt.Sprintf(
			"this cluster only serves reads until it has taken the lease on state %s from %s",
			lease.GetName(), cmp.Or(lease.GetLeaseHolder(), "whichever cluster has it")))
	}
}

func describeStateFault(state *kvdv1.StateStatus, cause string) string {
	name := state.GetLease().GetName()
	if state.GetUnused() {
		return fmt.Sprintf("state %s cannot be added to this cluster, which runs on without one: %s", name, cause)
	}
	if state.GetFault() == "" {
		return fmt.Sprintf("state %s lacks recent changes, which a successor would not have: %s", name, cause)
	}
	return fmt.Sprintf("the lease on state %s cannot be renewed, so writes to origins and uploads wait, "+
		"and a successor would lack recent changes: %s", name, cause)
}
