package object

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/sessiontest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	listedShards = 32
	listedNodes  = 3
)

func startListing(t *testing.T, keys int) (*clienttest.Cluster, *session.Cluster, []string) {
	fake := clienttest.NewCluster(t, clienttest.Options{Nodes: listedNodes, Shards: listedShards})
	cluster := sessiontest.Dial(t, sessiontest.Config(fake, &clienttest.Net{Cluster: fake, Transport: "fake"}))
	sessiontest.AwaitSessions(t, cluster, fake)
	var names []string
	for i := range keys {
		names = append(names, fmt.Sprintf("%05d", i))
		fake.Put(names[i], "x")
	}
	return fake, cluster, names
}

func TestReadShardsWhileLeadersMove(t *testing.T) {
	for _, limit := range []uint32{1, 3} {
		testutil.Bubble(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			rng := rand.New(rand.NewPCG(1, uint64(limit)))
			fake, cluster, keys := startListing(t, 100)
			req := &kvdv1.ListRequest{Limit: limit}
			var got []string
			for n := 0; ; n++ {
				moves := n%3 == 1
				fake.Locked(func() {
					fake.Lists = 0
					for i := 0; moves && i < 5; i++ {
						shard := 1 + rng.Uint32N(listedShards)
						fake.Elect(shard, 1+rng.Uint64N(listedNodes), fake.Term[shard]+1)
					}
				})
				page, err := readShards(ctx, cluster, req)
				require.NoError(t, err)
				maxCalls := listedNodes
				if moves {
					maxCalls *= 3 // only the page that meets the change pays for it
				}
				fake.Locked(func() { require.LessOrEqual(t, fake.Lists, maxCalls) })
				for _, it := range page.GetItems() {
					got = append(got, string(it.GetKey()))
				}
				if !page.GetMore() {
					break
				}
				require.GreaterOrEqual(t, len(page.GetItems()), int(limit))
				req.StartAfter = page.GetLastKey()
			}
			require.Equal(t, keys, got)
		})
	}
}

func TestReadShardsNeedsEveryShard(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		fake, cluster, _ := startListing(t, 100)
		fake.Locked(func() { fake.Elect(7, 2, 9) })
		fake.Nodes[1].Kill()
		_, err := readShards(ctx, cluster, &kvdv1.ListRequest{Limit: 10})
		require.ErrorIs(t, err, kvd.ErrUnavailable)
	})
}

func TestMergePages(t *testing.T) {
	page := func(lastKey string, keys ...string) *kvdv1.ListResponse {
		p := &kvdv1.ListResponse{More: lastKey != "", LastKey: []byte(lastKey)}
		for _, key := range keys {
			p.Items = append(p.Items, &kvdv1.ListResponse_Item{Key: []byte(key)})
		}
		return p
	}
	// The second page is empty because its keys have expired, but it still ends the result.
	merged := mergePages([]*kvdv1.ListResponse{page("", "a/", "b", "z"), page("c"), page("d", "a/", "d")})
	require.Equal(t, page("c", "a/", "b").String(), merged.String())
}
