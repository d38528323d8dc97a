package simnic

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/rdma"
	"github.com/stretchr/testify/require"
)

// The order of simultaneous posts on different connections must not affect the results.
func TestSimultaneousPostsCommute(t *testing.T) {
	differ := false
	for seed := range uint64(20) {
		one, other := posts(t, seed, 0, 1), posts(t, seed, 1, 0)
		require.Equal(t, one, other, "seed %d", seed)
		differ = differ || !slices.Equal(one, posts(t, seed+1, 0, 1))
	}
	require.True(t, differ, "the results do not depend on the seed")
}

// posts posts to each connection in the given order at one instant and returns the completion
// times.
func posts(t *testing.T, seed uint64, order ...int) []string {
	clk := clock.NewManual(time.Unix(0, 0))
	const us = time.Microsecond
	f, err := New(Config{
		Seed: seed, Clock: clk, Stepped: true, TearOneIn: 2,
		Delay: Range{us, us}, Gap: Range{0, 30 * us}, Return: Range{us, 400 * us}, Pause: Range{0, 90 * us},
	})
	require.NoError(t, err)
	defer f.Close()
	p := &workload{t: t, f: f, clk: clk}
	p.mem, err = rdma.AllocMemory("moment", 4096, rdma.MemoryOptions{})
	require.NoError(t, err)
	defer func() { require.NoError(t, p.mem.Free()) }()
	p.ini, err = f.Host("c").NewInitiator(rdma.InitiatorConfig{})
	require.NoError(t, err)
	p.boot()
	batches := make([]*rdma.Batch, len(order))
	for i := range batches {
		dial, err := p.ini.Prepare(t.Context())
		require.NoError(t, err)
		answer, _, err := p.domain.Accept(t.Context(), rdma.Peer{}, dial.Offer())
		require.NoError(t, err)
		c, err := dial.Connect(t.Context(), answer)
		require.NoError(t, err)
		require.NoError(t, c.AddRegion(0, p.mem.Size(), p.attr))
		p.conns = append(p.conns, c)
		b := &rdma.Batch{}
		for range 3 {
			b.Reads = append(b.Reads, rdma.Read{Dst: make([]byte, 512)})
		}
		b.Reset()
		batches[i] = b
	}
	for _, i := range order {
		p.conns[i].Post(batches[i])
	}
	var list []string
	for over := make([]bool, len(order)); p.step(); {
		for i, b := range batches {
			if b.Completed() && !over[i] {
				over[i] = true
				list = append(list, fmt.Sprintf("%d after %v: %v", i, clk.Now().Sub(epoch), b.Err()))
			}
		}
	}
	require.Len(t, list, len(order))
	return list
}
