package core

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/origin/dirstore"
)

func TestDeleteNewestFirstKeepsTheFilesOfARewrittenMarker(t *testing.T) {
	ctx := t.Context()
	store := dirstore.New(t.TempDir())
	cfg := Config{Config: kvd.Config{Namespace: store.URL}}
	cfg.Direct = &DirectConfig{
		Store:     store,
		Changed:   func(string) {},
		DialCache: func(context.Context) (*Client, error) { return nil, errors.New("no local cache") },
	}
	c, err := Dial(ctx, cfg)
	require.NoError(t, err)
	defer func() { _ = c.Close() }()

	const prefix, data, marker = "step/", "step/data", "step/done"
	put := func(key, value string) {
		_, err := c.Put(ctx, []byte(key), []byte(value))
		require.NoError(t, err)
	}
	list := func() []kvd.Item {
		items, _, err := c.ListInWriteOrder(ctx, []byte(prefix))
		require.NoError(t, err)
		return items
	}
	var deleted []string
	record := func(it kvd.Item) { deleted = append(deleted, string(it.Key)) }

	put(data, "weights")
	put(marker, "first")
	items := list()
	put(marker, "rewritten")
	require.ErrorIs(t, c.DeleteNewestFirst(ctx, items, record), kvd.ErrConflict)
	require.Empty(t, deleted)

	// A marker that another program has deleted protects nothing.
	items = list()
	require.Len(t, items, 2)
	_, err = c.Delete(ctx, []byte(marker))
	require.NoError(t, err)
	require.NoError(t, c.DeleteNewestFirst(ctx, items, record))
	require.Equal(t, []string{data}, deleted)

	put(data, "weights")
	put(marker, "first")
	var sizes []int
	_, err = c.DeleteTree(ctx, nil, UnambiguousPrefix, func(_, bytes int64) { sizes = append(sizes, int(bytes)) })
	require.NoError(t, err)
	require.Equal(t, []int{len("first"), len("weights")}, sizes, "the marker must go first")
}
