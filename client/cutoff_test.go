package client

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// If every known node is replaced while the client is disconnected, it rediscovers the cluster
// through its endpoints.
func TestRediscoverReplacedCluster(t *testing.T) {
	f := &fixture{fakeCluster: newFakeCluster(t, fakeOptions{nodes: 5, shards: 1})}
	f.locked(func() { f.version, f.removed[4], f.removed[5] = 1, true, true })
	f.net = &fakeNet{c: f.fakeCluster, name: "fake"}
	f.c = f.dial(t, f.net, func(c *Config) { c.Endpoints = []string{f.nodes[0].addr, f.nodes[3].addr} })
	eventually(t, "sessions with three nodes", func() bool { return len(f.c.liveSessions()) == 3 })
	f.put(theKey, "1")
	f.want(t, theKey, "1")

	f.locked(func() {
		f.version++
		for id := uint64(1); id <= 3; id++ {
			f.removed[id] = true
		}
		delete(f.removed, 4)
		delete(f.removed, 5)
		f.voters = []uint64{4, 5}
		f.elect(1, 4, 6)
	})
	for _, n := range f.nodes[:3] {
		n.kill()
	}
	again := f.dial(t, f.net, func(c *Config) { c.Endpoints = []string{f.nodes[0].addr, f.nodes[3].addr} })
	v, err := again.Get(ctxFor(t, 5*time.Second), []byte(theKey))
	require.NoError(t, err)
	require.Equal(t, "1", string(v.Data))

	eventually(t, "a session with the new node", func() bool { return f.c.sessionOf(4) != nil })
	f.want(t, theKey, "1")
}
