package client

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// When a shard has lost its quorum, GetMany must not wait a full CallTimeout for each key.
func TestGetManyWithoutQuorum(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{}, func(c *Config) { c.CallTimeout = 300 * time.Millisecond })
	keys := make([][]byte, 200)
	for i, k := range f.keysInShard(1, len(keys)) {
		keys[i] = []byte(k)
	}
	f.nodes[0].kill()
	f.nodes[1].kill()
	eventually(t, "the sessions end", func() bool { return len(f.c.liveSessions()) == 1 })
	began := time.Now()
	_, err := f.c.Get(context.Background(), keys[0])
	require.ErrorIs(t, err, ErrUnavailable)
	one := time.Since(began)
	began = time.Now()
	results := f.c.GetMany(context.Background(), keys)
	require.ErrorIs(t, results[0].Err, ErrUnavailable)
	require.Less(t, time.Since(began), 10*one, "the keys timed out sequentially")
}
