package listing

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

const (
	testShards = 32
	testNodes  = 3
)

var errNotLeader = errors.New("not the leader")

// fakeCluster is a Router over sorted keys. Its routes learn of a new leader only from a failure.
type fakeCluster struct {
	keys    []string
	shardOf map[string]uint32
	leaders [testShards + 1]uint64
	routes  [testShards + 1]uint64
	giveUp  bool

	mu    sync.Mutex
	calls [testNodes]int
}

func newFakeCluster(rng *rand.Rand, keys int) *fakeCluster {
	c := &fakeCluster{shardOf: map[string]uint32{}}
	for i := range keys {
		key := fmt.Sprintf("%05d", i)
		c.keys = append(c.keys, key)
		c.shardOf[key] = 1 + rng.Uint32N(testShards)
	}
	for shard := range c.leaders {
		c.leaders[shard] = uint64(shard % testNodes)
	}
	c.routes = c.leaders
	return c
}

func (c *fakeCluster) Shards() uint32            { return testShards }
func (c *fakeCluster) Route(shard uint32) uint64 { return c.routes[shard] }

func (c *fakeCluster) List(_ context.Context, node uint64, req *kvdv1.ListRequest) (*kvdv1.ListResponse, map[uint32]error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.calls[node]++
	failed := map[uint32]error{}
	for _, shard := range req.GetShards() {
		if c.leaders[shard] != node {
			failed[shard] = errNotLeader
		}
	}
	page := &kvdv1.ListResponse{}
	for _, key := range c.keys {
		shard := c.shardOf[key]
		if key <= string(req.GetStartAfter()) || failed[shard] != nil || !slices.Contains(req.GetShards(), shard) {
			continue
		}
		if len(page.Items) == int(req.GetLimit()) {
			page.More = true
			break
		}
		page.Items = append(page.Items, &kvdv1.ListResponse_Item{Key: []byte(key)})
		page.LastKey = []byte(key)
	}
	return page, failed
}

func (c *fakeCluster) PrepareRetry(_ context.Context, failed map[uint32]error) error {
	for shard, err := range failed {
		if c.giveUp {
			return err
		}
		c.routes[shard] = c.leaders[shard]
	}
	return nil
}

func TestReadPage(t *testing.T) {
	for _, limit := range []uint32{1, 7, 100, 5000} {
		rng := rand.New(rand.NewPCG(1, uint64(limit)))
		c := newFakeCluster(rng, 1000)
		req := &kvdv1.ListRequest{Limit: limit}
		var got []string
		for n := 0; ; n++ {
			maxCalls := 1
			if n%3 == 1 {
				for range 5 {
					c.leaders[1+rng.IntN(testShards)] = rng.Uint64N(testNodes)
				}
				maxCalls = 2 // only the page that meets the change pays for it
			}
			c.calls = [testNodes]int{}
			page, err := ReadPage(t.Context(), c, req)
			require.NoError(t, err)
			require.LessOrEqual(t, slices.Max(c.calls[:]), maxCalls)
			for _, it := range page.GetItems() {
				got = append(got, string(it.GetKey()))
			}
			if !page.GetMore() {
				break
			}
			require.GreaterOrEqual(t, len(page.GetItems()), int(limit))
			req.StartAfter = page.GetLastKey()
		}
		require.Equal(t, c.keys, got)
	}
}

func TestReadPageNeedsEveryShard(t *testing.T) {
	c := newFakeCluster(rand.New(rand.NewPCG(1, 1)), 100)
	c.leaders[1] = 2
	c.giveUp = true
	_, err := ReadPage(t.Context(), c, &kvdv1.ListRequest{Limit: 10})
	require.ErrorIs(t, err, errNotLeader)
}

func TestMerge(t *testing.T) {
	page := func(lastKey string, keys ...string) *kvdv1.ListResponse {
		p := &kvdv1.ListResponse{More: lastKey != "", LastKey: []byte(lastKey)}
		for _, key := range keys {
			p.Items = append(p.Items, &kvdv1.ListResponse_Item{Key: []byte(key)})
		}
		return p
	}
	// The second page is empty because its keys have expired, but it still ends the result.
	merged := merge([]*kvdv1.ListResponse{page("", "a/", "b", "z"), page("c"), page("d", "a/", "d")})
	require.Equal(t, page("c", "a/", "b").String(), merged.String())
}
