package client

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestHungReplicaAndLittleTime: a replica hangs, and others can answer at this level. Gets
// with less time than ConnectTimeout have to find them.
func TestHungReplicaAndLittleTime(t *testing.T) {
	f := start(t, fakeOptions{}, netOptions{}, func(c *Config) { c.Transport = TransportGRPC })
	f.put(theKey, "1")
	f.locked(func() { f.nodes[0].silent = true })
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
			require.NoError(t, err, "%s at level %v, 5 tries", key, consistency)
		}
	}
}
