package sweeper

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// These tests encode the state of a blob in its ID, in place of the shard number.
const (
	live = iota + 1
	kept // retired, but another blob refers to its chunks
	released
	unreachable
)

var errUnreachable = errors.New("unreachable")

// fakeCluster leads one shard. Each element of pages is one page of ChunkBlobs results, given as
// the states of its blobs.
type fakeCluster struct {
	pages   [][]byte
	deleted []byte // for each deleted blob, the index of the result page that listed it

	referrers []byte // the states of the referrers of references
	ended     []byte // the same for the references that were removed

	term    uint64
	due     [][]byte
	expired int
	graceMs int64 // of the last step of a due blob

	hasReader, isShortOfRoom bool
}

func (c *fakeCluster) Leading() map[uint32]Shard { return map[uint32]Shard{9: c} }

func (c *fakeCluster) ServedTerm() uint64 { return c.term }

func (*fakeCluster) Blob([]byte) (*kvdv1.BlobRecord, error) {
	return &kvdv1.BlobRecord{State: kvdv1.BlobRecord_STATE_REPLACED}, nil
}

func (c *fakeCluster) HasReader(layout.ValueID) bool { return c.hasReader }

func (c *fakeCluster) IsShortOfRoom() bool { return c.isShortOfRoom }

func (c *fakeCluster) DueBlobs(int64, []byte, int) ([][]byte, []byte, error) {
	return c.due, nil, nil
}

func (c *fakeCluster) References([]byte, int) (refs []*kvdv1.Reference, _ []byte, _ error) {
	for _, state := range c.referrers {
		refs = append(refs, &kvdv1.Reference{Referrer: []byte{3: state, 15: 0}})
	}
	return refs, nil, nil
}

func (c *fakeCluster) ChunkBlobs(start []byte, _ int) (ids [][]byte, next []byte, _ error) {
	page := len(start)
	for _, state := range c.pages[page] {
		ids = append(ids, []byte{3: state, 15: byte(page)})
	}
	if page+1 < len(c.pages) {
		next = make([]byte, page+1)
	}
	return ids, next, nil
}

func (c *fakeCluster) Propose(_ context.Context, _ uint32, op *kvdv1.SweepOp) error {
	for _, id := range op.GetReleased() {
		c.deleted = append(c.deleted, id[15])
	}
	for _, ref := range op.GetEnded() {
		c.ended = append(c.ended, ref.GetReferrer()[3])
	}
	c.expired += len(op.GetDue())
	c.graceMs = op.GetGraceMs()
	return nil
}

func (*fakeCluster) FindReleased(_ context.Context, set *kvdv1.BlobSet) (*kvdv1.ReleasedBlobs, error) {
	switch set.GetShard() {
	case live:
		return &kvdv1.ReleasedBlobs{}, nil
	case kept:
		return &kvdv1.ReleasedBlobs{Retired: set.GetIds()}, nil
	case unreachable:
		return &kvdv1.ReleasedBlobs{Deleted: set.GetIds()}, errUnreachable
	}
	return &kvdv1.ReleasedBlobs{Deleted: set.GetIds()}, nil
}

func TestSweep(t *testing.T) {
	c := &fakeCluster{pages: [][]byte{{live, kept}, {live, released}, {released}, {unreachable, released}}}
	s := New(c, clock.System, time.Minute)
	require.NoError(t, s.Sweep(t.Context()))
	require.Empty(t, c.deleted, "a page without garbage ends the sweep")
	require.ErrorIs(t, s.Sweep(t.Context()), errUnreachable)
	require.Equal(t, []byte{1, 2, 3}, c.deleted, "only blobs that are confirmed as released are deleted")
}

func TestSweepReferences(t *testing.T) {
	c := &fakeCluster{pages: [][]byte{{}}, referrers: []byte{live, kept, released, unreachable}}
	require.ErrorIs(t, New(c, clock.System, time.Minute).Sweep(t.Context()), errUnreachable)
	require.Equal(t, []byte{kept, released}, c.ended)
}

// Clients cannot renew anything while a shard has no leader, so a new leader gives them time.
func TestNewLeaderDelaysDeadlines(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := &fakeCluster{pages: [][]byte{{}}, due: [][]byte{{15: 1}}}
		s := New(c, clock.System, time.Minute)
		for term := range 2 {
			c.term++
			require.NoError(t, s.Sweep(t.Context()))
			time.Sleep(29 * time.Second)
			require.NoError(t, s.Sweep(t.Context()))
			require.Equal(t, term, c.expired)
			time.Sleep(time.Second)
			require.NoError(t, s.Sweep(t.Context()))
			require.Equal(t, term+1, c.expired)
		}
	})
}

func TestValueInPiecesLosesItsGraceOnlyIfUnreadAndShortOfRoom(t *testing.T) {
	for name, tc := range map[string]struct {
		hasReader, isShortOfRoom bool
		wantKept                 time.Duration
	}{
		"unread":              {wantKept: time.Minute},
		"unread without room": {isShortOfRoom: true, wantKept: 3 * time.Second},
		"read without room":   {hasReader: true, isShortOfRoom: true, wantKept: time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				c := &fakeCluster{pages: [][]byte{{}}, term: 1, hasReader: tc.hasReader, isShortOfRoom: tc.isShortOfRoom}
				s := New(c, clock.System, time.Minute)
				require.NoError(t, s.Sweep(t.Context()))
				time.Sleep(time.Minute) // The leader is no longer new.

				id := layout.ValueID{}.WithPieces()
				c.due = [][]byte{id[:]}
				replaced := time.Now()
				for require.NoError(t, s.Sweep(t.Context())); c.expired == 0; require.NoError(t, s.Sweep(t.Context())) {
					time.Sleep(time.Second)
				}
				require.Equal(t, tc.wantKept, time.Since(replaced)+time.Duration(c.graceMs)*time.Millisecond)
			})
		})
	}
}
