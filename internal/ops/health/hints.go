package health

import (
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// View is one node's gossip state. Liveness is nil if the node did not report it.
type View struct {
	Observer uint64
	Liveness *kvdv1.LivenessResponse
}

// Hint is the advisory liveness of a node according to gossip.
type Hint struct {
	Observer uint64 // the reporting node
	State    kvdv1.LivenessState
	Since    time.Time // when State last changed, on the observer's clock
	LastSeen time.Time // time of the last response to the observer, or zero
}

// StateName returns "alive", "suspect", "dead", "left" or "unknown".
func (h Hint) StateName() string {
	if h.State == kvdv1.LivenessState_LIVENESS_STATE_UNSPECIFIED {
		return "unknown"
	}
	return strings.ToLower(strings.TrimPrefix(h.State.String(), "LIVENESS_STATE_"))
}

// Hints merges the nodes' gossip views into one hint per node. It uses the view of whichever peer
// heard from the node most recently or, in a tie, saw its state change last. A node's view of
// itself is used only if there is no other.
func Hints(views ...View) map[uint64]Hint {
	best := map[uint64]Hint{}
	for _, v := range views {
		for _, l := range v.Liveness.GetNodes() {
			h := Hint{Observer: v.Observer, State: l.GetState()}
			if ms := l.GetSinceUnixMs(); ms != 0 {
				h.Since = time.UnixMilli(ms)
			}
			if ms := l.GetLastSeenUnixMs(); ms != 0 {
				h.LastSeen = time.UnixMilli(ms)
			}
			have, ok := best[l.GetNodeId()]
			if !ok || h.better(have, l.GetNodeId()) {
				best[l.GetNodeId()] = h
			}
		}
	}
	return best
}

func (h Hint) better(than Hint, node uint64) bool {
	switch {
	case (h.Observer == node) != (than.Observer == node):
		return than.Observer == node
	case !h.LastSeen.Equal(than.LastSeen):
		return h.LastSeen.After(than.LastSeen)
	}
	return h.Since.After(than.Since)
}
