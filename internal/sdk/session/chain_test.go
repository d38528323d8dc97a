package session

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// registeringNet is a transport that needs registered memory.
type registeringNet struct {
	*clienttest.Net
	rdma.Allocator
}

type heapSink []byte

func (n *registeringNet) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) { return n, nil }
func (*registeringNet) AllocSink(size int) (rdma.Sink, error)                       { return make(heapSink, size), nil }

func (s heapSink) Bytes() []byte { return s }
func (heapSink) Free() error     { return nil }

// A device goes on writing after the caller has given up.
func TestScratchOutlivesAbandonedRead(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 1})}
		f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
		var complete func(error)
		f.net.Run = func(_ *clienttest.Node, _ *rdma.Batch, _ func() error, done func(error)) { complete = done }
		f.c = f.dial(t, &registeringNet{Net: f.net}, func(cfg *Config) { cfg.PoolBytes = bufpool.SegmentBytes })
		f.ready(t)
		allFree := func() bool {
			synctest.Wait()
			b, ok := f.c.Transports.Buffers().GetRegistered(bufpool.SegmentBytes)
			if ok {
				b.Free()
			}
			return ok
		}
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		abandon := func() *Chain {
			ch := f.c.Members.Sessions()[0].NewChain()
			ch.Add(layout.Place{}, layout.RecordSize)
			ch.Post()
			require.False(t, ch.Wait(canceled, 0))
			ch.ResetScratch()
			return ch
		}

		abandon().Release()
		require.False(t, allFree(), "the READ is in flight")
		complete(nil)
		require.True(t, allFree())

		ch := abandon()
		complete(nil)
		require.False(t, allFree(), "the caller still has the chain")
		ch.Release()
		require.True(t, allFree())
	})
}
