//go:build e2e

package e2e

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/storage/layout"
)

// Stat reads a small value from a node's memory, but asks the node about a larger one.
func TestStatOmitsValue(t *testing.T) {
	c := sharedNodes(t)
	values := map[string]string{"stat/small": noise(100), "stat/large": noise(1 << 20)}
	writer := c.dial(t, nil)
	for key, value := range values {
		_, err := writer.Put(t.Context(), []byte(key), []byte(value), core.ContentType("a/b"))
		require.NoError(t, err)
	}
	for _, transport := range []string{"shm", "tcp"} {
		for _, level := range []kvd.Consistency{kvd.Linearizable, kvd.Stale} {
			sdk := c.dial(t, overTransport(transport))
			stat := func(key string) kvd.Stats {
				before := sdk.Stats()
				info, err := sdk.Stat(t.Context(), []byte(key), core.WithConsistency(level))
				require.NoError(t, err)
				want := []any{int64(len(values[key])), layout.Digest([]byte(values[key])), "a/b"}
				require.Equal(t, want, []any{info.Size, info.Digest, info.ContentType})
				return sdk.Stats().Sub(before)
			}
			warmUp(t, sdk, values)
			require.Zero(t, getsVia(stat("stat/small"), kvd.TransportGRPC))
			large := stat("stat/large")
			require.Zero(t, large.ObjectReads)
			require.EqualValues(t, 1, large.Fallbacks["stat_of_large_value"])

			sdk = c.dial(t, overTransport(transport)) // it does not know the value's location
			require.Zero(t, stat("stat/large").ObjectReads)
		}
	}
}
