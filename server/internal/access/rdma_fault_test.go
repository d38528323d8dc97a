package access_test

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
)

// A card is a provider that pins memory, and whose faults a test controls.
type card struct {
	rdma.Provider
	missing bool        // the host has no device
	down    atomic.Bool // the transport cannot be opened
	full    atomic.Bool // no region with values can be registered
	slow    atomic.Bool // regions with values are not registered until this is cleared
}

var errCardDown = fmt.Errorf("%w: port 1 is down", rdma.ErrUnsupported)

func (c *card) Name() string    { return "verbs" }
func (c *card) HasDevice() bool { return !c.missing }

func (c *card) NewInitiator(cfg rdma.InitiatorConfig) (rdma.Initiator, error) {
	if c.missing || c.down.Load() {
		return nil, errCardDown
	}
	return c.Provider.NewInitiator(cfg)
}

func (c *card) NewTarget(cfg rdma.TargetConfig) (rdma.Target, error) {
	if c.missing || c.down.Load() {
		return nil, errCardDown
	}
	t, err := c.Provider.NewTarget(cfg)
	return cardTarget{t, c}, err
}

type cardTarget struct {
	rdma.Target
	card *card
}

func (cardTarget) TryPin(uint64, rdma.MemoryOptions) error { return nil }

func (t cardTarget) NewDomain(name string) (rdma.Domain, error) {
	d, err := t.Target.NewDomain(name)
	return cardDomain{d, t.card}, err
}

type cardDomain struct {
	rdma.Domain
	card *card
}

func (d cardDomain) Register(id rdma.RegionID, m *rdma.Memory) ([]byte, error) {
	for id != rdma.ControlRegion && d.card.slow.Load() {
		time.Sleep(100 * time.Millisecond)
	}
	if id != rdma.ControlRegion && d.card.full.Load() {
		time.Sleep(50 * time.Millisecond) // longer than a handshake
		return nil, fmt.Errorf("%w: the card is full", rdma.ErrExhausted)
	}
	return d.Domain.Register(id, m)
}

// A cardFixture has one node, whose clients can read it over "verbs" and "tcp".
type cardFixture struct {
	*servertest.CacheFixture
	node, client *card
	key          []byte
}

const cardValueSize = 3 << 20

func withCards(t *testing.T, prepare, test func(*testing.T, *cardFixture)) {
	servertest.Virtual(t, func(t *testing.T) {
		newFabric := func() *simnic.Fabric {
			fabric, err := simnic.New(simnic.Config{Clock: struct{ clock.Clock }{clock.System}})
			require.NoError(t, err)
			t.Cleanup(fabric.Close)
			return fabric
		}
		fast, slow := newFabric(), newFabric()
		c := &cardFixture{node: &card{Provider: fast.Host("node")}, client: &card{Provider: fast.Host("client")}}
		if prepare != nil {
			prepare(t, c)
		}
		c.CacheFixture = servertest.StartCache(t, 1, func(cfg *server.Config) {
			cfg.Providers = []rdma.Provider{c.node, servertest.RenameProvider(slow.Host("node"), "tcp")}
		})
		c.ClientConfig.Transport = kvd.TransportAuto
		c.ClientConfig.Providers = []rdma.Provider{c.client, servertest.RenameProvider(slow.Host("client"), "tcp")}
		c.ClientConfig.ClientName = "trainer"
		c.key = c.WriteFile("model", cardValueSize)
		test(t, c)
	})
}

// requireCarrier checks that a transport carries the client's reads once things have settled, and that
// the node reports the same.
func (c *cardFixture) requireCarrier(cl *core.Client, transport string) {
	c.T.Helper()
	c.Epoch(cl, c.key)
	time.Sleep(2 * time.Minute)
	before := cl.Stats()
	c.Epoch(cl, c.key)
	carried := cl.Stats().Sub(before).Bytes
	require.GreaterOrEqual(c.T, carried[transport], uint64(cardValueSize), carried)
	require.Equal(c.T, transport, cl.Stats().Peers[0].Transport)
	time.Sleep(2 * time.Second)
	require.Equal(c.T, transport, c.reportedTransport())
}

func (c *cardFixture) reportedTransport() string {
	for _, client := range c.Nodes[0].Access.Sessions.Clients() {
		if client.GetName() == "trainer" {
			return client.GetTransport()
		}
	}
	return ""
}

// RequireReason checks that health has this one reason about RDMA, or none if the code is empty.
func (c *cardFixture) requireReason(level health.Verdict, code health.Code, text string) {
	c.T.Helper()
	report, err := c.Admin.Report(c.Ctx)
	require.NoError(c.T, err)
	reasons := slices.DeleteFunc(health.Check(report, health.Limits{}).Reasons, func(r health.Reason) bool {
		return r.Code != health.RDMAUnused && r.Code != health.ClientWithoutRDMA
	})
	if code == "" {
		require.Empty(c.T, reasons)
		return
	}
	require.Len(c.T, reasons, 1)
	require.Equal(c.T, level, reasons[0].Level)
	require.Equal(c.T, code, reasons[0].Code)
	require.Contains(c.T, reasons[0].Text, text)
}

func fillCard(_ *testing.T, c *cardFixture) { c.node.full.Store(true) }

func TestNodeThatCannotRegisterIsReadOverTCP(t *testing.T) {
	withCards(t, fillCard, func(t *testing.T, c *cardFixture) {
		cl := c.Dial("data")
		c.requireCarrier(cl, "tcp")
		c.requireReason(health.Degraded, health.RDMAUnused, "the card is full")
		require.Contains(t, cl.Stats().Peers[0].Reason, "the card is full")

		c.node.full.Store(false)
		c.requireCarrier(cl, "verbs")
		c.requireReason("", "", "")
	})
}

func TestNodeIsReadOverTCPWhileItRegisters(t *testing.T) {
	withCards(t, func(_ *testing.T, c *cardFixture) { c.node.slow.Store(true) }, func(t *testing.T, c *cardFixture) {
		defer c.node.slow.Store(false)
		c.Epoch(c.Client, c.key)
		cl := c.Dial("data")
		c.requireCarrier(cl, "tcp")
		c.requireReason(health.Degraded, health.ClientWithoutRDMA, "still registering")

		time.AfterFunc(time.Second, func() { c.node.slow.Store(false) })
		c.ClientConfig.RequireRDMA = true
		require.Equal(t, "verbs", c.Dial("data").Stats().Peers[0].Transport)
		c.requireCarrier(cl, "verbs")
	})
}

// A read waits for the registration of a new region, unless that hangs.
func TestReadWhileArenaGrows(t *testing.T) {
	for name, tc := range map[string]struct {
		registration time.Duration
		carrier      string
	}{
		"slow card": {registration: 20 * time.Millisecond, carrier: "verbs"},
		"hung card": {registration: time.Hour, carrier: "grpc"},
	} {
		t.Run(name, func(t *testing.T) {
			withCards(t, nil, func(t *testing.T, c *cardFixture) {
				cl := c.Dial("data")
				c.node.slow.Store(true)
				defer c.node.slow.Store(false)
				defer time.AfterFunc(tc.registration, func() { c.node.slow.Store(false) }).Stop()
				start := time.Now()
				c.Epoch(cl, c.key)
				carried := cl.Stats().Bytes
				require.GreaterOrEqual(t, carried[tc.carrier], uint64(cardValueSize), carried)
				require.Less(t, time.Since(start), 2*time.Second)
			})
		})
	}
}

func TestRequireRDMACountsData(t *testing.T) {
	t.Run("at dial", func(t *testing.T) {
		withCards(t, fillCard, func(t *testing.T, c *cardFixture) {
			c.Epoch(c.Client, c.key)
			c.ClientConfig.RequireRDMA = true
			c.ClientConfig.Namespace = "data"
			_, err := core.Dial(c.Ctx, c.ClientConfig)
			require.ErrorIs(t, err, kvd.ErrNoRDMA)
			require.ErrorContains(t, err, "the card is full")
		})
	})
	t.Run("later, in a batch of small values", func(t *testing.T) {
		withCards(t, nil, func(t *testing.T, c *cardFixture) {
			c.ClientConfig.RequireRDMA = true
			cl := c.Dial("default")
			c.node.full.Store(true)
			// A shard's first keys are read one at a time, and only the others share a request.
			items := make([]kvd.Item, 16*servertest.CacheShards)
			for i := range items {
				items[i].Key = fmt.Append(nil, i)
				_, err := cl.Put(c.Ctx, items[i].Key, make([]byte, 16<<10))
				require.NoError(t, err)
			}
			time.Sleep(time.Second)
			for _, result := range cl.GetMany(c.Ctx, items, make([]byte, 1<<20)) {
				require.ErrorIs(t, result.Err, kvd.ErrNoRDMA)
			}
		})
	})
	t.Run("later", func(t *testing.T) {
		withCards(t, nil, func(t *testing.T, c *cardFixture) {
			c.ClientConfig.RequireRDMA = true
			cl := c.Dial("data")
			c.node.full.Store(true)
			c.Epoch(c.Client, c.key)
			time.Sleep(time.Second)
			_, err := cl.Get(c.Ctx, c.key)
			require.ErrorIs(t, err, kvd.ErrNoRDMA)

			c.node.full.Store(false)
			time.Sleep(2 * time.Minute)
			c.requireCarrier(cl, "verbs")
		})
	})
}

func TestHealthExplainsUnusedCards(t *testing.T) {
	for name, tc := range map[string]struct {
		prepare   func(*cardFixture)
		transport string
		level     health.Verdict
		code      health.Code
		text      string
	}{
		"node's port is down": {
			prepare: func(c *cardFixture) { c.node.down.Store(true) },
			level:   health.Degraded, code: health.RDMAUnused, text: "port 1 is down",
		},
		"client's port is down": {
			prepare: func(c *cardFixture) { c.client.down.Store(true) },
			level:   health.Degraded, code: health.ClientWithoutRDMA, text: "port 1 is down",
		},
		"node has no card": {
			prepare: func(c *cardFixture) { c.node.missing = true },
			level:   health.Info, code: health.ClientWithoutRDMA, text: "the node has no RDMA device",
		},
		"client has no card":    {prepare: func(c *cardFixture) { c.client.missing = true }},
		"client has chosen tcp": {prepare: func(*cardFixture) {}, transport: "tcp"},
	} {
		t.Run(name, func(t *testing.T) {
			withCards(t, func(_ *testing.T, c *cardFixture) { tc.prepare(c) }, func(_ *testing.T, c *cardFixture) {
				if tc.transport != "" {
					c.ClientConfig.Transport = tc.transport
				}
				c.requireCarrier(c.Dial("data"), "tcp")
				c.requireReason(tc.level, tc.code, tc.text)
			})
		})
	}
}

// A node does not stage small values, so gRPC carries those that it has to fetch.
func TestNodeReportsTheTransportOfTheBytes(t *testing.T) {
	withCards(t, nil, func(t *testing.T, c *cardFixture) {
		const size = 8 << 10
		cl := c.Dial("data")
		c.requireCarrier(cl, "verbs")
		before := cl.Stats()
		c.Epoch(cl, c.WriteFile("sample", size))
		time.Sleep(2 * time.Second)
		require.EqualValues(t, size, cl.Stats().Sub(before).Bytes["grpc"])
		require.Equal(t, "grpc", c.reportedTransport())
	})
}
