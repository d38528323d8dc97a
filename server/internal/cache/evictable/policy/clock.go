package policy

import (
	"slices"
	"sort"
)

// maxRecentPuts is the number of versions that a clock remembers of each shard.
const maxRecentPuts = 1 << 12

// A moment is a point in a namespace's history.
type moment struct {
	puts   int64 // that the evictor had seen
	unixMs int64 // when the latest of them was written
}

func (m moment) before(other moment) bool { return m.puts < other.puts }

// A clock measures time in puts, so that a job that pauses or slows down keeps its values. The zero
// value is ready for use.
//
// The evictor learns of puts at once, but of reads only when their reports arrive. Suppose that a
// job reads all its values, and then puts a few others. If the reads counted from their arrival,
// the new values would be the least recently used. The clock therefore dates a read by its applied
// index.
type clock struct {
	now    moment
	recent map[uint32][]recentPut // by shard, in the order of their versions
}

// A recentPut stands for all the puts of a batch that a shard has committed as one version.
type recentPut struct {
	version uint64
	end     moment // just after the last of those puts
}

// advance counts a put.
func (c *clock) advance(r Record) {
	if c.recent == nil {
		c.recent = map[uint32][]recentPut{}
	}
	puts := c.recent[r.Tag.Shard()]
	if len(puts) == maxRecentPuts {
		puts = slices.Delete(puts, 0, maxRecentPuts/2)
	}
	if len(puts) == 0 || puts[len(puts)-1].version < r.GetVersion() {
		puts = append(puts, recentPut{version: r.GetVersion()})
	}
	c.now = moment{puts: c.now.puts + 1, unixMs: max(c.now.unixMs, r.GetWrittenUnixMs())}
	puts[len(puts)-1].end = c.now
	c.recent[r.Tag.Shard()] = puts
}

// at returns the moment of a read that saw appliedIndex in a shard, and whose report arrived at the
// given moment. It returns the present if the index is zero.
//
// The index orders a read only among the puts of its own shard. The read may have preceded any put
// that other shards have had since the last put that it saw, and must not outrank those. For
// example, a job reads a key of shard 2, and then puts a batch, whose part in shard 1 is counted
// first. If the read's shard has had a later put, at therefore returns the moment just after the
// last put that the read saw.
//
// Otherwise nothing shows that the report is late, and the read counts from its arrival, unless it
// saw a put that was counted after the arrival. Reads thus still protect their values in a namespace
// of a few large ones, where a shard's last put is often older than most of the values.
func (c *clock) at(shard uint32, appliedIndex uint64, arrival moment) moment {
	puts := c.recent[shard]
	if appliedIndex == 0 || len(puts) == 0 {
		return c.now
	}
	next := sort.Search(len(puts), func(i int) bool { return puts[i].version > appliedIndex })
	lastSeen := puts[max(next-1, 0)].end // The read may be older than all the puts that the clock remembers.
	if next == len(puts) && lastSeen.before(arrival) {
		return arrival
	}
	return lastSeen
}
