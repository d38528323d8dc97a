package kv

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

func TestListDelimiter(t *testing.T) {
	f := newFixture(t)
	put := func(prefix string, n int, ttlMs uint64) (key []byte) {
		for i := 0; n > 0; i++ {
			if key = fmt.Append(nil, prefix, i); f.ShardOf(key) == 1 {
				_, err := f.Put(t.Context(), admin, &kvdv1.PutRequest{NamespaceId: 1, Key: key, TtlMs: ttlMs})
				require.NoError(t, err)
				n--
			}
		}
		return key
	}
	put("p::a::", 1, 1) // an expired key must not hide the live keys after it
	put("p::a::\xff", 20, 0)
	put("p::expired::", 1, 1)
	file := put("p::file", 1, 0)
	f.clock.Advance(time.Second)

	for limit, wantPages := range map[uint32]int{1: 2, 10: 1} {
		req := &kvdv1.ListRequest{
			NamespaceId: 1,
			Shards:      []uint32{1},
			Prefix:      []byte("p::"),
			Delimiter:   []byte("::"),
			Limit:       limit,
		}
		isPrefix, pages := map[string]bool{}, 0
		for more := true; more; pages++ {
			resp, err := f.List(t.Context(), admin, req)
			require.NoError(t, err)
			for _, it := range resp.GetItems() {
				isPrefix[string(it.GetKey())] = it.GetIsPrefix()
			}
			more, req.StartAfter = resp.GetMore(), resp.GetLastKey()
		}
		require.Equal(t, map[string]bool{"p::a::": true, string(file): false}, isPrefix)
		require.Equal(t, wantPages, pages, "keys under a common prefix must be skipped")
	}
}

func TestListCommonPrefixAfterManyExpiredKeys(t *testing.T) {
	f := newFixture(t)
	r, err := f.replica(1)
	require.NoError(t, err)
	batch := r.Store.NewBatch()
	for _, directory := range []string{"a/", "b/"} {
		for i := range listMaxExpired + 1 {
			require.NoError(t, batch.Put(1, fmt.Append(nil, directory, i), engine.Value{Version: 1, Expiry: 1}))
		}
	}
	require.NoError(t, batch.Put(1, []byte("b/live"), engine.Value{Version: 1}))
	require.NoError(t, batch.Commit())

	req := &kvdv1.ListRequest{NamespaceId: 1, Shards: []uint32{1}, Delimiter: []byte("/")}
	first, err := f.List(t.Context(), admin, req)
	require.NoError(t, err)
	require.Empty(t, first.GetItems())
	require.True(t, first.GetMore(), "the page ends between the directories")
	req.StartAfter = first.GetLastKey()
	second, err := f.List(t.Context(), admin, req)
	require.NoError(t, err)
	require.Len(t, second.GetItems(), 1)
	require.Equal(t, "b/", string(second.GetItems()[0].GetKey()))
}

func TestListBoundsValues(t *testing.T) {
	f := newFixture(t)
	const valueSize = listMaxBytes / 4
	for _, key := range []string{"a", "b", "c", "d", "e"} {
		req := &kvdv1.PutRequest{NamespaceId: 1, Key: []byte(key), Value: make([]byte, valueSize)}
		_, err := f.Put(t.Context(), admin, req)
		require.NoError(t, err)
	}
	for name, test := range map[string]struct {
		req           *kvdv1.ListRequest
		items, values int
		more          bool
	}{
		"older client": {req: &kvdv1.ListRequest{}, items: 5},
		"too large":    {req: &kvdv1.ListRequest{MaxValueSize: valueSize - 1}, items: 5},
		"full page":    {req: &kvdv1.ListRequest{MaxValueSize: valueSize}, items: 4, values: 4, more: true},
		"end":          {req: &kvdv1.ListRequest{MaxValueSize: valueSize, EndBefore: []byte("c")}, items: 2, values: 2},
	} {
		test.req.NamespaceId = 1
		test.req.Shards = []uint32{1, 2}
		page, err := f.List(t.Context(), admin, test.req)
		require.NoError(t, err, name)
		require.Len(t, page.GetItems(), test.items, name)
		require.Equal(t, test.more, page.GetMore(), name)
		for i, item := range page.GetItems() {
			require.Equal(t, i < test.values, item.Value != nil, name)
		}
	}
}
