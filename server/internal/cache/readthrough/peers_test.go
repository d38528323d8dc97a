package readthrough

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestBreakerLimitsRequestsToPreviousOwners(t *testing.T) {
	var f circuitBreaker
	miss := func(times int, found bool) (asked int) {
		for range times {
			if f.allow() {
				asked++
				f.record(found)
			}
		}
		return asked
	}
	require.Equal(t, maxConsecutiveMisses+100, miss(maxConsecutiveMisses+100*probeEvery, false))
	require.Greater(t, miss(1000, true), 1000-probeEvery, "data that was cached before the node joined")
}

func TestHostReadsExpectOnlyWhatFollowsReadAhead(t *testing.T) {
	at := func(key string, index int64) *chunk { return &chunk{object: origin.Object{Key: key}, index: index} }
	ahead := at("stream", 100)
	ahead.readAhead = true
	var r hostReads
	remove := r.add([]*chunk{ahead, at("range", 100)})
	for _, c := range []*chunk{at("range", 100), at("stream", 100), at("stream", 100+relayLookahead)} {
		require.True(t, r.expects(c), "%s %d", c.object.Key, c.index)
	}
	for _, c := range []*chunk{at("range", 101), at("stream", 99), at("stream", 101+relayLookahead), at("other", 100)} {
		require.False(t, r.expects(c), "%s %d", c.object.Key, c.index)
	}
	remove()
	written := &chunk{blob: layout.ValueID{1}.WithPieces()}
	remove = r.add([]*chunk{written})
	require.True(t, r.expects(&chunk{blob: written.blob}))
	require.False(t, r.expects(&chunk{blob: layout.ValueID{2}.WithPieces()}))
	remove()
	require.Empty(t, r.values)
}
