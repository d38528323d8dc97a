package core

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/origin/dirstore"
)

func TestDirectClientReadsWithoutTheLocalCache(t *testing.T) {
	store := dirstore.New(t.TempDir())
	cfg := Config{Config: kvd.Config{Namespace: store.URL}}
	dials := 0
	cfg.Direct = &DirectConfig{
		Store:   store,
		Changed: func(string) {},
		DialCache: func(context.Context) (*Client, error) {
			dials++
			return nil, errors.New("read-only file system")
		},
	}
	c, err := Dial(t.Context(), cfg)
	require.NoError(t, err)
	defer func() { _ = c.Close() }()
	key := []byte("key")
	for _, value := range []string{"old", "new"} {
		_, err := c.Put(t.Context(), key, []byte(value))
		require.NoError(t, err)
		r, err := c.Open(t.Context(), key)
		require.NoError(t, err)
		got := make([]byte, len(value))
		_, err = r.ReadAt(got, 0)
		require.NoError(t, err)
		require.NoError(t, r.Close())
		require.Equal(t, value, string(got))
	}
	require.Equal(t, 1, dials)
}
