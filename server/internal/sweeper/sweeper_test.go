package sweeper

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
)

// These tests encode the state of an upload in its ID, in place of the shard number.
const (
	live = iota + 1
	released
	unreachable
)

var errUnreachable = errors.New("unreachable")

// fakeCluster leads one shard. Each element of pages is one page of ChunkUploads results, given as
// the states of its uploads.
type fakeCluster struct {
	pages   [][]byte
	deleted []byte // for each deleted upload, the index of the result page that listed it
}

func (c *fakeCluster) Leading() map[uint32]Shard { return map[uint32]Shard{9: c} }

func (*fakeCluster) DueUploads(int64, []byte, int) ([][]byte, []byte, error) { return nil, nil, nil }

func (c *fakeCluster) ChunkUploads(start []byte, _ int) (ids [][]byte, next []byte, _ error) {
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
	return nil
}

func (*fakeCluster) FindReleased(_ context.Context, set *kvdv1.UploadSet) (*kvdv1.UploadSet, error) {
	switch set.GetShard() {
	case live:
		return &kvdv1.UploadSet{}, nil
	case unreachable:
		return set, errUnreachable
	}
	return set, nil
}

func TestSweep(t *testing.T) {
	c := &fakeCluster{pages: [][]byte{{live}, {live, released}, {released}, {unreachable, released}}}
	s := New(c, clock.System, time.Minute)
	require.NoError(t, s.Sweep(t.Context()))
	require.Empty(t, c.deleted, "a page without garbage ends the sweep")
	require.ErrorIs(t, s.Sweep(t.Context()), errUnreachable)
	require.Equal(t, []byte{1, 2, 3}, c.deleted, "only uploads that are confirmed as released are deleted")
}
