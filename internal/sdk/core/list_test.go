package core

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestList(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := start(t, clienttest.Options{Shards: 8}, netOptions{sync: true}, nil)
		ctx := ctxFor(t, time.Minute)
		for i := range 100 {
			f.Put(fmt.Sprintf("a/%03d", i), fmt.Sprint(i))
		}
		f.Put("b", "x")
		list := func(prefix string, opts ...ListOption) (keys []string) {
			for it, err := range f.c.List(ctx, []byte(prefix), opts...) {
				require.NoError(t, err)
				keys = append(keys, string(it.Key))
			}
			return keys
		}
		all := list("a/")
		require.Len(t, all, 100)
		for i, k := range all {
			require.Equal(t, fmt.Sprintf("a/%03d", i), k)
		}
		require.Len(t, list(""), 101)
		// A page containing only expired keys does not end the listing.
		f.Locked(func() {
			for i := range 20 {
				f.Data[fmt.Sprintf("a/050-%02d", i)] = clienttest.Value{Version: 1, Expiry: 1}
			}
		})
		require.Equal(t, all, list("a/"))
		require.Equal(t, all[41:46], list("a/", StartAfter([]byte("a/040")), Limit(5)))
		require.Empty(t, list("zzz"))
		// List reads only the values that it returns, regardless of the number of shards.
		require.EqualValues(t, 5, f.during(func() { list("a/", Limit(5)) }).TotalGets())
		require.Zero(t, f.during(func() { list("a/", KeysOnly()) }).TotalGets())
		for it, err := range f.c.List(ctx, []byte("a/"), KeysOnly()) {
			require.NoError(t, err)
			require.Nil(t, it.Value)
			require.NotZero(t, it.Size)
			break // stopping early must be safe
		}
		for id := range f.Nodes {
			f.Locked(func() { f.Nodes[id].Partitioned = true })
		}
		var last error
		for _, err := range f.c.List(ctxFor(t, 200*time.Millisecond), []byte("a/")) {
			last = err
		}
		require.True(t, isTimeout(last), "%v", last)

		// A Stale listing works without a leader.
		require.Equal(t, all, list("a/", ListConsistency(kvd.Stale)))
		require.NoError(t, f.c.Close())
		for _, err := range f.c.List(ctx, nil, ListConsistency(kvd.Stale)) {
			require.ErrorIs(t, err, kvd.ErrClosed)
		}
	})
}
