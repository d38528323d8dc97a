package core

import (
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// putChunked stores a value under theKey, one byte per chunk.
func (f *fixture) putChunked(id byte, value string) {
	m := layout.Manifest{ID: layout.ValueID{id}, Size: int64(len(value)), ChunkSize: 1}
	for i := range m.Size {
		f.Put(string(layout.ChunkKey(m.ID, i)), value[i:i+1])
	}
	f.Put(theKey, string(m.Encode()))
}

// readFrom directs the reads that need no quorum check to the given node.
func (f *fixture) readFrom(node uint64) {
	f.prefer(node)
}

func TestChunksNeedNoConfirmation(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		f.putChunked(1, "abcdef")
		require.Equal(t, "abcdef", string(f.c.GetMany(t.Context(), Items([]byte(theKey)), nil)[0].Value.Data))
		s := f.during(func() { f.want(t, theKey, "abcdef") })
		require.EqualValues(t, 1, s.Confirmations)
		require.EqualValues(t, 6, s.Chunks.Resident)
	})
}

func TestMissingChunkIsConfirmedWithLeader(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		f.Put(theKey, "old")
		f.Partition(3)
		f.putChunked(1, "abc")
		f.readFrom(3)
		f.want(t, theKey, "abc")
	})
}

func TestCollectedChunkNeverMixesVersions(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{}, netOptions{sync: true}, nil)
		f.putChunked(1, "old")
		r, err := f.c.Open(t.Context(), []byte(theKey))
		require.NoError(t, err)
		defer func() { require.NoError(t, r.Close()) }()
		f.Del(string(layout.ChunkKey(layout.ValueID{1}, 2)))
		f.Partition(3) // node 3 keeps the old manifest
		f.readFrom(3)

		f.putChunked(2, "newer")
		var streamed strings.Builder
		_, err = io.Copy(&streamed, r)
		require.ErrorIs(t, err, kvd.ErrChanged)
		require.Equal(t, "ol", streamed.String())

		// Unlike a Reader, Get has not passed any old bytes to its caller when it finds a chunk
		// missing, so it can start over with the new value.
		f.want(t, theKey, "newer", WithConsistency(kvd.Stale))
		f.Put(theKey, "x")
		f.want(t, theKey, "x", WithConsistency(kvd.Stale))
		f.Del(theKey)
		f.wantAbsent(t, theKey, WithConsistency(kvd.Stale))
	})
}
