//go:build e2e

package e2e

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var siteCount = flag.Int("verbs.sites", 8, "the number of sites of TestVerbsOnRandomHosts")

// TestVerbsOnRandomHosts gives the hosts of a site, a node and two clients, random ports, settings
// and budgets of pages, and then breaks and repairs them. After each round of events, a model says
// which clients have a usable pair of ports with the node. Their bytes must come to flow over verbs,
// with no restart. Those of the others must take TCP, and health must say why. No read may fail.
func TestVerbsOnRandomHosts(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	const rounds, atOnce = 5, 8
	first := testutil.Seed(t)
	// Sites mostly wait for retries, so more of them run at once than t.Parallel would allow.
	var sites sync.WaitGroup
	slots := make(chan struct{}, atOnce)
	for seed := first; seed < first+uint64(*siteCount); seed++ {
		slots <- struct{}{}
		sites.Go(func() {
			defer func() { <-slots }()
			t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
				s := startVerbsSite(t, rand.New(rand.NewPCG(seed, 0)))
				s.awaitSettled()
				for range rounds {
					s.changeSomething()
					s.awaitSettled()
				}
			})
		})
	}
	sites.Wait()
}

const (
	defaultPKey, tenantPKey = 0xffff, 0x8001

	// These are indexes of fakeverbs.RoCEGIDs(link-local address, routable address).
	linkLocalV2GID, routableV2GID = 1, 3

	// A budget of tinyBudget pages is too small for anything. smallBudget is enough for a client's
	// bounce blocks and a node's control table, but not for the files.
	tinyBudget, smallBudget = 1, 1 << 20 / fakeverbs.PageBytes
)

// A modelHost is a host of the fabric, and what the test knows about it.
type modelHost struct {
	*fakeverbs.Host
	name    string
	isNode  bool
	ports   []*modelPort
	devices []*modelDevice

	pkey     uint16 // 0 without the setting, which only a node has
	gidIndex int    // 0 without the setting
	flags    []string
	env      []string
}

type modelDevice struct {
	index    int
	excluded bool // by a setting
	removed  bool
	budget   int64 // 0 for no limit
}

type modelPort struct {
	fakeverbs.Port
	device    *modelDevice
	addresses []netip.Addr // link-local and routable; Ethernet only
	routable  bool         // the routable address is assigned
	silent    bool
}

func (p *modelPort) gids() []fakeverbs.GID {
	if p.routable {
		return fakeverbs.RoCEGIDs(p.addresses...)
	}
	return fakeverbs.RoCEGIDs(p.addresses[0])
}

func oneIn(rng *rand.Rand, n int) bool { return rng.IntN(n) == 0 }

func oneOf[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

// randomPort returns a working port. Its speed is at least a quarter of any other's, because kvd
// leaves out slower ports on purpose.
func randomPort(rng *rand.Rand) fakeverbs.Port {
	port := fakeverbs.Port{Ethernet: oneIn(rng, 2), Network: rng.IntN(3), Gbps: oneOf(rng, 100, 200, 400)}
	if !port.Ethernet {
		port.PKeys = []uint16{defaultPKey, tenantPKey}
		port.GRHRequired = oneIn(rng, 4)
	}
	return port
}

// newModelHost adds a host with the given ports, some of which it spoils.
func newModelHost(rng *rand.Rand, fabric *fakeverbs.Fabric, number int, ports []fakeverbs.Port) *modelHost {
	h := &modelHost{name: fmt.Sprint("host", number), isNode: number == 0}
	for i, port := range ports {
		p := &modelPort{Port: port}
		p.Down = oneIn(rng, 4)
		p.SameDevice = i > 0 && !h.ports[i-1].SameDevice && oneIn(rng, 4)
		if !p.SameDevice {
			budget := oneOf[int64](rng, 0, 0, 0, 0, 0, 0, smallBudget, tinyBudget)
			h.devices = append(h.devices, &modelDevice{index: len(h.devices), budget: budget})
		}
		p.device = h.devices[len(h.devices)-1]
		if p.Ethernet {
			p.addresses = []netip.Addr{
				netip.MustParseAddr(fmt.Sprintf("fe80::%d:%d", number+1, i+1)),
				netip.MustParseAddr(fmt.Sprintf("198.18.%d.%d", number+1, i+1)),
			}
			p.routable = !oneIn(rng, 4)
			p.GIDs = p.gids()
		} else if oneIn(rng, 4) {
			p.PKeys = []uint16{defaultPKey}
		}
		h.ports = append(h.ports, p)
	}
	var spoiled []fakeverbs.Port
	for _, p := range h.ports {
		spoiled = append(spoiled, p.Port)
	}
	h.Host = fabric.AddHost(spoiled...)
	for _, d := range h.devices {
		h.Device(d.index).MaxPages.Store(d.budget)
		h.Device(d.index).CommandNanos.Store(int64(oneOf(rng, 0, 0, 2*time.Millisecond)))
	}
	h.chooseSettings(rng)
	return h
}

// set records a setting both as a node's flag and as a client's variable.
func (h *modelHost) set(name string, value any) {
	h.flags = append(h.flags, fmt.Sprintf("--rdma-%s=%v", name, value))
	h.env = append(h.env, fmt.Sprintf("KVD_RDMA_%s=%v", strings.ToUpper(strings.ReplaceAll(name, "-", "_")), value))
}

// chooseSettings chooses only settings that some port could match, since others are errors.
func (h *modelHost) chooseSettings(rng *rand.Rand) {
	if len(h.devices) > 1 && oneIn(rng, 4) {
		denied := oneOf(rng, h.devices...)
		denied.excluded = true
		h.set("deny-devices", fmt.Sprint("fake", denied.index))
	} else if oneIn(rng, 3) {
		kept := oneOf(rng, h.devices...)
		var names []string
		for _, d := range h.devices {
			d.excluded = d != kept && oneIn(rng, 3)
			if !d.excluded {
				names = append(names, fmt.Sprint("fake", d.index))
			}
		}
		h.set("devices", strings.Join(names, ","))
	}
	hasEthernet := slices.ContainsFunc(h.ports, func(p *modelPort) bool { return p.Ethernet && !p.device.excluded })
	hasInfiniBand := slices.ContainsFunc(h.ports, func(p *modelPort) bool { return !p.Ethernet && !p.device.excluded })
	if hasEthernet && oneIn(rng, 3) {
		h.gidIndex = oneOf(rng, linkLocalV2GID, routableV2GID, routableV2GID)
		h.set("gid-index", h.gidIndex)
	}
	if h.isNode && hasEthernet && oneIn(rng, 3) {
		h.set("traffic-class", 104)
	}
	if h.isNode && hasInfiniBand && oneIn(rng, 2) {
		h.pkey = tenantPKey
		h.set("pkey", fmt.Sprintf("%#x", h.pkey))
	}
}

// works reports whether a port could carry data, given a partner.
func (h *modelHost) works(p *modelPort) bool {
	d := p.device
	hasMemory := d.budget == 0 || (d.budget == smallBudget && !h.isNode)
	return hasMemory && !d.excluded && !d.removed && !p.Down && !p.silent
}

// mayUseGID reports whether an Ethernet port has the GID with an index, and the settings allow it.
func (h *modelHost) mayUseGID(p *modelPort, index int) bool {
	return index < len(p.gids()) && (h.gidIndex == 0 || h.gidIndex == index)
}

// haveUsablePair reports whether a port of the client and a port of the node can form a rail.
func haveUsablePair(client, node *modelHost) bool {
	for _, c := range client.ports {
		for _, n := range node.ports {
			if !client.works(c) || !node.works(n) || c.Ethernet != n.Ethernet || c.Network != n.Network {
				continue
			}
			shareGID := func(index int) bool { return client.mayUseGID(c, index) && node.mayUseGID(n, index) }
			sharePKey := node.pkey == 0 || (slices.Contains(c.PKeys, node.pkey) && slices.Contains(n.PKeys, node.pkey))
			if c.Ethernet && (shareGID(linkLocalV2GID) || shareGID(routableV2GID)) {
				return true
			}
			if !c.Ethernet && sharePKey {
				return true
			}
		}
	}
	return false
}

// change makes a random change to one of the host's ports or its device, and describes it. Repairs
// come first, or few pairs would stay usable.
func (h *modelHost) change(rng *rand.Rand) string {
	i := rng.IntN(len(h.ports))
	p := h.ports[i]
	d := p.device
	switch {
	case d.removed:
		d.removed = false
		h.RestoreDevice(d.index)
		return fmt.Sprintf("fake%d returns", d.index)
	case p.Down:
		p.Down = false
		h.SetActive(i, true)
		return fmt.Sprintf("port %d comes up", i)
	case p.silent:
		p.silent = false
		h.Port(i).Silent.Store(0)
		return fmt.Sprintf("port %d is heard again", i)
	case d.budget != 0: // Budgets only grow, because a lower one would not affect what is registered.
		d.budget = 0
		h.Device(d.index).MaxPages.Store(0)
		return fmt.Sprintf("fake%d has no budget any more", d.index)
	case p.Ethernet && (!p.routable || oneIn(rng, 4)):
		p.routable = !p.routable
		h.SetGIDs(i, p.gids())
		return fmt.Sprintf("port %d has a routable address: %v", i, p.routable)
	case oneIn(rng, 4):
		d.removed = true
		h.RemoveDevice(d.index)
		return fmt.Sprintf("fake%d vanishes", d.index)
	case oneIn(rng, 3):
		p.silent = true
		h.Port(i).Silent.Store(1)
		return fmt.Sprintf("port %d goes silent", i)
	}
	p.Down = true
	h.SetActive(i, false)
	return fmt.Sprintf("port %d goes down", i)
}

func (h *modelHost) String() string {
	text := fmt.Sprintf("%s %v", h.name, h.flags)
	for i, p := range h.ports {
		link := fmt.Sprintf("InfiniBand, P_Keys %x", p.PKeys)
		if p.Ethernet {
			link = fmt.Sprintf("Ethernet, routable %v", p.routable)
		}
		text += fmt.Sprintf("\n  port %d of fake%d: network %d, %d Gb/s, %s, down %v, budget %d",
			i, p.device.index, p.Network, p.Gbps, link, p.Down, p.device.budget)
	}
	return text
}

// A verbsSite is a node and its clients, each on a host of its own.
type verbsSite struct {
	t       *testing.T
	rng     *rand.Rand
	start   time.Time
	cluster *cachedDir
	node    *modelHost
	clients []*modelHost
	readers []*readerProcess // indexed like clients
}

func startVerbsSite(t *testing.T, rng *rand.Rand) *verbsSite {
	const mostPorts = 4
	s := &verbsSite{t: t, rng: rng, start: time.Now()}
	fabric := fakeverbs.New(t)
	randomPorts := func() []fakeverbs.Port {
		ports := make([]fakeverbs.Port, 1+rng.IntN(mostPorts))
		for i := range ports {
			ports[i] = randomPort(rng)
		}
		return ports
	}
	// One client is built like the node, as is usual. The other has nothing in common with it by design.
	ports := randomPorts()
	s.node = newModelHost(rng, fabric, 0, ports)
	s.clients = []*modelHost{newModelHost(rng, fabric, 1, ports), newModelHost(rng, fabric, 2, randomPorts())}

	t.Log("node:", s.node)
	s.cluster = newCachedDir(t, nodesOn(s.node.Host, 1, s.node.flags...))
	for _, client := range s.clients {
		t.Log("client:", client)
		s.readers = append(s.readers, s.cluster.startReader(t, client.name, client.Host, client.env...))
	}
	return s
}

func (s *verbsSite) log(text string) { s.t.Logf("%5.1fs %s", time.Since(s.start).Seconds(), text) }

// changeSomething makes a few changes, and reads after each before anything has settled.
func (s *verbsSite) changeSomething() {
	for range 1 + s.rng.IntN(3) {
		host := oneOf(s.rng, s.node, s.node, s.clients[0], s.clients[1])
		s.log(host.name + ": " + host.change(s.rng))
		for _, r := range s.readers {
			r.epoch(s.t)
		}
	}
}

// awaitSettled waits until every client reads as the model says, and health agrees.
func (s *verbsSite) awaitSettled() {
	// A node retries a registration after 30 s, and a client may then take as long to try again.
	timeout := time.Minute + waitTimeout
	const interval = 500 * time.Millisecond
	hasPair := func(client *modelHost) bool { return haveUsablePair(client, s.node) }
	withoutPair := slices.DeleteFunc(slices.Clone(s.clients), hasPair)
	for i, client := range s.clients {
		// Health names only the first of the clients that have the same fault.
		transport, subjects := "tcp", withoutPair
		if hasPair(client) {
			transport, subjects = "verbs", []*modelHost{client}
		}
		what := fmt.Sprintf("%s reads over %s", client.name, transport)
		var reasons []string
		awaitWithin(s.t, timeout, interval, what, func() error {
			if err := s.readers[i].epoch(s.t).over(transport); err != nil {
				return err
			}
			reasons = s.reasonsAbout(subjects)
			switch {
			case transport == "tcp" && len(reasons) == 0:
				return errors.New("health does not say why")
			case transport == "verbs" && len(reasons) > 0:
				return fmt.Errorf("health says %q", reasons)
			}
			return nil
		})
		s.log(fmt.Sprintf("%s %q", what, reasons))
	}
}

// reasonsAbout returns what health says about why the clients do not read from the node over RDMA.
func (s *verbsSite) reasonsAbout(clients []*modelHost) (texts []string) {
	report, _ := s.cluster.health(s.t)
	for _, reason := range report.Reasons {
		isNamed := func(c *modelHost) bool { return strings.Contains(reason.Text, c.name) }
		aboutClient := reason.Code == health.ClientWithoutRDMA && slices.ContainsFunc(clients, isNamed)
		if aboutClient || reason.Code == health.RDMAUnused {
			require.Equal(s.t, health.Degraded, report.Verdict, reason.Text)
			texts = append(texts, reason.Text)
		}
	}
	return texts
}
