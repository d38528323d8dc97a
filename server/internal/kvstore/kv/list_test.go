package kv

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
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
