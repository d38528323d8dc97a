package client

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// putChunked stores a value under theKey, one byte per chunk.
func (f *fixture) putChunked(id byte, value string) {
	m := layout.Manifest{ID: layout.ValueID{id}, Size: int64(len(value)), ChunkSize: 1}
	for i := range m.Size {
		f.put(string(layout.ChunkKey(m.ID, i)), value[i:i+1])
	}
	f.put(theKey, string(m.Encode()))
}

// readFrom directs the reads that need no quorum check to the given node.
func (f *fixture) readFrom(node uint64) {
	order := &replicaOrder{created: time.Now().Add(time.Hour), sessions: []*session{f.c.sessionOf(node)}}
	f.c.cluster().shard[1].near.Store(order)
}

func TestChunksNeedNoConfirmation(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
		f.putChunked(1, "abcdef")
		require.Equal(t, "abcdef", string(f.c.GetMany(t.Context(), [][]byte{[]byte(theKey)})[0].Value.Data))
		s := f.during(func() { f.want(t, theKey, "abcdef") })
		require.EqualValues(t, 1, s.Confirmations)
		require.EqualValues(t, 6, s.gets(Stale, "fake"))
	})
}

func TestMissingChunkIsConfirmedWithLeader(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
		f.put(theKey, "old")
		f.partition(3)
		f.putChunked(1, "abc")
		f.readFrom(3)
		f.want(t, theKey, "abc")
	})
}

func TestCollectedChunkNeverMixesVersions(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, fakeOptions{}, netOptions{sync: true}, nil)
		f.putChunked(1, "old")
		r, err := f.c.Open(t.Context(), []byte(theKey))
		require.NoError(t, err)
		defer func() { require.NoError(t, r.Close()) }()
		f.del(string(layout.ChunkKey(layout.ValueID{1}, 2)))
		f.partition(3) // node 3 keeps the old manifest
		f.readFrom(3)

		f.putChunked(2, "newer")
		var streamed strings.Builder
		_, err = io.Copy(&streamed, r)
		require.ErrorIs(t, err, ErrChanged)
		require.Equal(t, "ol", streamed.String())

		// Unlike a Reader, Get has not passed any old bytes to its caller when it finds a chunk
		// missing, so it can start over with the new value.
		f.want(t, theKey, "newer", WithConsistency(Stale))
		f.put(theKey, "x")
		f.want(t, theKey, "x", WithConsistency(Stale))
		f.del(theKey)
		f.wantAbsent(t, theKey, WithConsistency(Stale))
	})
}
