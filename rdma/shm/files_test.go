//go:build linux

package shm

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestLendFile(t *testing.T) {
	s := newPair(t, &Provider{})
	c, ep := s.connectEndpoint()
	require.True(t, c.CanLendFiles())
	got := make([]byte, 1)
	size := uint64(os.Getpagesize()) // memory is allocated in whole pages

	var offsets []uint64
	var recalls []func()
	for i := range fileSlots {
		m := s.alloc(size)
		m.Bytes()[7] = byte(i)
		offset, recall, err := c.LendFile(t.Context(), m.FD())
		require.NoError(t, err)
		offsets = append(offsets, offset)
		recalls = append(recalls, recall)
	}
	for i, offset := range offsets {
		require.NoError(t, ep.ReadLent(got, offset+7))
		require.EqualValues(t, i, got[0])
		require.ErrorIs(t, ep.ReadLent(got, offset+size), rdma.ErrAccess)
	}

	extra := s.alloc(size)
	_, _, err := c.LendFile(t.Context(), extra.FD())
	require.ErrorIs(t, err, rdma.ErrExhausted)
	recalls[3]()
	testutil.Eventually(t, "the server to give up the file", func() bool { return ep.ReadLent(got, offsets[3]) != nil })
	offset, _, err := c.LendFile(t.Context(), extra.FD())
	require.NoError(t, err)
	require.NoError(t, ep.ReadLent(got, offset+7))
	require.Zero(t, got[0])

	require.NoError(t, c.Close())
	awaitDone(t, "endpoint", ep.Done())
	require.ErrorIs(t, ep.ReadLent(got, offset), rdma.ErrAccess)
}

// An older server leaves the number of slots at zero, and would end the connection if it were sent a file.
func TestNoFileIsSentToAServerWithoutSlots(t *testing.T) {
	c := newConn(&initiator{}, nil, answer{}, 0, make([]byte, pageSize), make([]byte, pageSize))
	require.False(t, c.CanLendFiles())
	_, _, err := c.LendFile(t.Context(), 0)
	require.ErrorIs(t, err, rdma.ErrExhausted)
}

func TestSlotMustExist(t *testing.T) {
	for _, msg := range [][]byte{{msgRecallFile}, {msgRecallFile, 0}, {msgRecallFile, fileSlots + 1}} {
		c, ep := newPair(t, &Provider{}).connectEndpoint()
		require.NoError(t, sendNow(c.sock, msg))
		awaitDone(t, "endpoint", ep.Done())
	}
}
