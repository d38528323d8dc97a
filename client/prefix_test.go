package client_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

func TestDeletePrefixRefusesAnAmbiguousPrefix(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{Namespace: bucketURL + "run", Writable: true})
		for _, key := range []string{"step-1/model", "step-10/model", "step-1.log", "café/a", "cafés/a"} {
			store(t, c, key)
		}
		for _, prefix := range []string{"step-1", "step", "café"} {
			deleted, err := c.DeletePrefix(t.Context(), []byte(prefix))
			require.ErrorIs(t, err, client.ErrInvalid, prefix)
			require.ErrorContains(t, err, "DeleteLiteralPrefix")
			require.Zero(t, deleted)
		}
		require.Len(t, list(t, c, "step-1"), 3, "a listing is literal")

		deleted, err := c.DeletePrefix(t.Context(), []byte("step-10"))
		require.NoError(t, err)
		require.EqualValues(t, 1, deleted)
		deleted, err = c.DeleteLiteralPrefix(t.Context(), []byte("step-1"))
		require.NoError(t, err)
		require.EqualValues(t, 2, deleted)
	})
}
