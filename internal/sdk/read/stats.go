package read

import (
	"sync/atomic"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// reason explains why a one-sided read attempt failed. Its name appears in Stats and metrics.
type reason uint8

const (
	reasonNone       reason = iota
	reasonNoRoute           // no leader is known
	reasonTerm              // the leader stepped down or a voter has a higher term
	reasonIdentity          // the control record is from another shard, replica or server process
	reasonConfig            // the Raft configuration changed
	reasonLayout            // known addresses were invalidated
	reasonVoters            // too few voters could be read
	reasonConn              // the connection was lost
	reasonSlow              // the node did not respond in time
	reasonTorn              // the object failed validation
	reasonPending           // the server has not made the object visible to readers yet
	reasonMoved             // the object is no longer the key's current value
	reasonTornBucket        // an index bucket failed validation
	reasonIncomplete        // the key may exist only on disk
	reasonRegion            // the memory region's descriptor did not arrive, or the address is outside it
	reasonNoRegion          // the node does not currently expose the memory region
	reasonNoTable           // the node reported no index for the shard
	reasonEmpty             // the replica has applied nothing yet
	reasonNoTransport
	reasonTwoSided   // the namespace disables one-sided reads
	reasonForced     // Config.Transport is grpc
	reasonQuorumSize // the configuration has more than MaxVoters voters
	reasonTooLong    // the server-side lookup's response did not fit in the buffer
	reasonLargeValue // the caller does not want the value, and it is too large to read in vain
	reasonCount
)

var reasonNames = [reasonCount]string{
	reasonNone:        "none",
	reasonNoRoute:     "no_route",
	reasonTerm:        "term",
	reasonIdentity:    "identity",
	reasonConfig:      "config",
	reasonLayout:      "layout",
	reasonVoters:      "voters",
	reasonConn:        "connection",
	reasonSlow:        "slow",
	reasonTorn:        "torn",
	reasonPending:     "pending",
	reasonMoved:       "moved",
	reasonTornBucket:  "torn_bucket",
	reasonIncomplete:  "incomplete_bucket",
	reasonRegion:      "unknown_region",
	reasonNoRegion:    "no_region",
	reasonNoTable:     "no_table",
	reasonEmpty:       "empty_replica",
	reasonNoTransport: "no_transport",
	reasonTwoSided:    "two_sided_namespace",
	reasonForced:      "configured",
	reasonQuorumSize:  "quorum_size",
	reasonTooLong:     "too_long",
	reasonLargeValue:  "stat_of_large_value",
}

func (r reason) String() string { return reasonNames[r] }

type counters struct {
	gets      [Stale + 1][session.MaxTransports]atomic.Uint64
	retries   [reasonCount]atomic.Uint64
	fallbacks [reasonCount]atomic.Uint64

	objectReads, bucketReads, recordReads, queries atomic.Uint64
	confirmations, confirmed                       atomic.Uint64
	locationHits, locationMisses                   atomic.Uint64
	hedges                                         atomic.Uint64
}

// AddStats adds the Reader's counters to s.
func (rd *Reader) AddStats(s *kvd.Stats) {
	k := &rd.count
	s.ObjectReads += k.objectReads.Load()
	s.BucketReads += k.bucketReads.Load()
	s.RecordReads += k.recordReads.Load()
	s.Queries = k.queries.Load()
	s.Confirmations = k.confirmations.Load()
	s.Confirmed = k.confirmed.Load()
	s.LocationHits = k.locationHits.Load()
	s.LocationMisses = k.locationMisses.Load()
	s.Hedges = k.hedges.Load()
	s.Retries = byReason(&k.retries)
	s.Fallbacks = byReason(&k.fallbacks)
	for l := Linearizable; l <= Stale; l++ {
		for i, name := range rd.cluster.Transports.Names() {
			if n := k.gets[l][i].Load(); n > 0 {
				s.Gets = append(s.Gets, kvd.GetCount{Consistency: kvd.Consistency(l), Transport: name, Count: n})
			}
		}
	}
}

func byReason(counts *[reasonCount]atomic.Uint64) map[string]uint64 {
	m := make(map[string]uint64)
	for r := range counts {
		if n := counts[r].Load(); n > 0 {
			m[reason(r).String()] = n
		}
	}
	return m
}
