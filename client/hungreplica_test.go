package client

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Session and Stale reads avoid a hung replica even if their deadlines are shorter than
// ConnectTimeout.
func TestHungReplicaShortDeadline(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{}, func(c *Config) { c.Transport = TransportGRPC })
	f.put(theKey, "1")
	f.locked(func() { f.nodes[0].hung = true })
	for _, consistency := range []Consistency{Session, Stale} {
		for _, key := range f.keysInShard(1, 8) {
			f.put(key, "1")
			var err error
			for range 5 {
				ctx, cancel := context.WithTimeout(context.Background(), 300*time.Millisecond)
				_, err = f.c.Get(ctx, []byte(key), WithConsistency(consistency))
				cancel()
				if err == nil {
					break
				}
			}
			require.NoError(t, err, "key %s: five %v reads failed", key, consistency)
		}
	}
}
