package client

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
)

// hookedNet calls before when the first connection is prepared.
type hookedNet struct {
	*fakeNet
	once   sync.Once
	before func()
}

func (h *hookedNet) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) { return h, nil }
func (h *hookedNet) Prepare(ctx context.Context) (rdma.Dial, error) {
	h.once.Do(h.before)
	return h.fakeNet.Prepare(ctx)
}

// A membership update that arrives during Dial must not leak the first session.
func TestMembershipUpdateDuringDial(t *testing.T) {
	var active atomic.Int64
	c := newFakeCluster(t, fakeOptions{nodes: 1, shards: 1, server: []grpc.ServerOption{
		grpc.ChainStreamInterceptor(func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, h grpc.StreamHandler) error {
			if strings.HasSuffix(info.FullMethod, "OpenSession") {
				active.Add(1)
				defer active.Add(-1)
			}
			return h(srv, ss)
		}),
	}})
	f := &fixture{fakeCluster: c}
	f.net = &fakeNet{c: c, name: "fake"}
	hooked := &hookedNet{fakeNet: f.net, before: func() {
		c.mu.Lock()
		c.version = 7
		c.mu.Unlock()
		c.nodes[0].push(&kvdv1.Topology{Members: c.nodes[0].members(), MembersVersion: 7})
		require.Never(t, func() bool { return active.Load() > 1 }, 50*time.Millisecond, time.Millisecond, "the client opened a second session")
	}}
	f.c = f.dial(t, hooked, nil)
	f.ready(t)
	require.Never(t, func() bool { return active.Load() != 1 }, 300*time.Millisecond, 10*time.Millisecond, "the client must hold exactly one session")
}
