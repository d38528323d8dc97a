package drain

import (
	"strings"

	"github.com/dustin/go-humanize/english"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Remaining describes the replicas and roles that a draining node still has.
type Remaining struct {
	Replicas, Leaders int  // shard replicas held and shards led
	copies            int  // of pieces
	metaVote          bool // the meta group needs the node for a quorum
	metaLeader        bool // the node leads the meta group
	member            bool // the node has not been removed yet
	needed            int  // shards that temporarily need the node for a quorum

	lastCopies []string // namespaces with dirty pieces that no other node could serve
	unchecked  []string // namespaces for which that is not known yet

	reasons []string
}

// Assigned returns the leaders that a member has and, unless leadersOnly is set, its replicas and pieces.
func Assigned(m *kvdv1.MemberStatus, leadersOnly bool) Remaining {
	r := Remaining{Leaders: int(m.GetLeaders())}
	if !leadersOnly {
		r.Replicas = int(m.GetReplicas())
		r.copies = int(m.GetCopies())
	}
	return r
}

// IsEmpty reports whether the node has nothing left.
func (r Remaining) IsEmpty() bool {
	count := r.Replicas + r.Leaders + r.copies + r.needed + len(r.lastCopies) + len(r.unchecked)
	return count == 0 && !r.metaVote && !r.metaLeader && !r.member
}

func (r *Remaining) addReason(reason string) { r.reasons = append(r.reasons, reason) }

// String returns a phrase that completes "node N still has".
func (r Remaining) String() string {
	var parts []string
	if r.Replicas > 0 {
		parts = append(parts, english.Plural(r.Replicas, "replica", ""))
	}
	if r.copies > 0 {
		parts = append(parts, english.Plural(r.copies, "piece", "")+" of written values")
	}
	if r.Leaders > 0 {
		parts = append(parts, "leadership of "+english.Plural(r.Leaders, "shard", ""))
	}
	if r.metaVote {
		parts = append(parts, "a vote in the meta group")
	}
	if r.metaLeader {
		parts = append(parts, "leadership of the meta group")
	}
	if r.member {
		parts = append(parts, "cluster membership")
	}
	if r.needed > 0 {
		parts = append(parts, "a vote needed for the quorum of "+english.Plural(r.needed, "shard", ""))
	}
	if len(r.lastCopies) > 0 {
		parts = append(parts, "the last copy of writes to "+strings.Join(r.lastCopies, ", "))
	}
	if len(r.unchecked) > 0 {
		parts = append(parts, "a possible copy of writes to "+strings.Join(r.unchecked, ", "))
	}
	return english.WordSeries(parts, "and")
}

// Why returns the known reasons for the delay, as a suffix for the result of String. It may be empty.
func (r Remaining) Why() string {
	if len(r.reasons) == 0 {
		return ""
	}
	return ": " + strings.Join(r.reasons, "; ")
}
