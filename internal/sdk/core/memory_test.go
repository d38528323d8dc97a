package core

import (
	"fmt"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// sinkNet is a transport that requires registered destination memory.
type sinkNet struct {
	*clienttest.Net
	sinks   int
	refusal error
}

type fakeSink struct {
	n *sinkNet
	b []byte
}

func (n *sinkNet) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) { return n, nil }

func (n *sinkNet) AllocSink(size int) (rdma.Sink, error) {
	return n.RegisterSink(make([]byte, (size+os.Getpagesize()-1)/os.Getpagesize()*os.Getpagesize()))
}

func (n *sinkNet) RegisterSink(mem []byte) (rdma.Sink, error) {
	if n.refusal != nil {
		return nil, n.refusal
	}
	n.sinks++
	return &fakeSink{n, mem}, nil
}

func (s *fakeSink) Bytes() []byte { return s.b }

func (s *fakeSink) Free() error { s.n.sinks--; return nil }

// RegisterMemory registers with the first enabled transport that needs it.
func TestRegisterMemory(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{})}
		plain := &clienttest.Net{Cluster: f.Cluster, Transport: "other"}
		sinks := &sinkNet{Net: &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}}
		c := f.dial(t, plain, func(c *Config) { c.Providers = []rdma.Provider{plain, sinks} })
		deregister, err := c.RegisterMemory(make([]byte, 100))
		require.NoError(t, err)
		require.Equal(t, 1, sinks.sinks)
		require.NoError(t, deregister())
		require.Zero(t, sinks.sinks)

		sinks.refusal = fmt.Errorf("%w: have 64 KiB, need 16 MiB: raise LimitMEMLOCK", rdma.ErrExhausted)
		_, err = c.RegisterMemory(make([]byte, 100))
		require.ErrorIs(t, err, kvd.ErrExhausted)
		require.ErrorContains(t, err, "LimitMEMLOCK")

		other := f.dial(t, plain, func(c *Config) {
			c.Providers = []rdma.Provider{plain, sinks}
			c.Transport = "other"
		})
		_, err = other.RegisterMemory(make([]byte, 100))
		require.NoError(t, err, "a disabled transport must not register")
	})
}
