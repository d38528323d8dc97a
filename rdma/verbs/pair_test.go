package verbs

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func prefixGID(typ ibv.GIDType, cidr string) wireGID {
	p := netip.MustParsePrefix(cidr)
	return wireGID{typ: typ, gid: p.Addr().As16(), prefixBits: uint8(p.Bits() + 128 - p.Addr().BitLen())}
}

func v1(cidr string) wireGID { return prefixGID(ibv.GIDTypeRoCEv1, cidr) }
func v2(cidr string) wireGID { return prefixGID(ibv.GIDTypeRoCEv2, cidr) }

// testPort returns a usable port whose device name says what it is cabled to.
func testPort(cable string, speed uint64, gid wireGID) portInfo {
	link := ibv.LinkEthernet
	if gid.typ == ibv.GIDTypeIB {
		link = ibv.LinkInfiniBand
	}
	return portInfo{
		device: cable,
		active: true,
		kind:   kindExchange,
		link:   link,
		speed:  speed,
		gids:   []wireGID{gid},
	}
}

func portDown(p *portInfo) {
	*p = portInfo{device: p.device, state: rdma.PortUnavailable, kind: p.kind, link: p.link, speed: 10e9}
}

func inOrder(c, n int) uint64 { return uint64(c*maxPorts + n) }

// regularPairs returns the cables of the pairs that are not spare, as "client-node" if they differ.
func regularPairs(client, node []portInfo, rank func(c, n int) uint64) []string {
	var cables []string
	for _, p := range pairPorts(client, node, rank) {
		if !p.spare {
			cable := client[p.client].device
			if other := node[p.node].device; other != cable {
				cable += "-" + other
			}
			cables = append(cables, cable)
		}
	}
	return cables
}

// Every rail is paired with itself under each addressing scheme, whatever else the hosts have.
func TestPairPortsAddressingSchemes(t *testing.T) {
	rnd := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	roce := func(format string) func(pod, host, rail int) wireGID {
		return func(pod, host, rail int) wireGID { return v2(fmt.Sprintf(format, pod, host, rail)) }
	}
	infiniBand := func(format string) func(pod, host, rail int) wireGID {
		return func(_, _, rail int) wireGID {
			return prefixGID(ibv.GIDTypeIB, fmt.Sprintf(format, rail, rnd.IntN(1<<16), rnd.IntN(1<<16)))
		}
	}
	schemes := []struct {
		name    string
		address func(pod, host, rail int) wireGID
		// subnetPerRail means that the addresses identify the rails even if the PCI order does not.
		subnetPerRail bool
	}{
		{name: "10.rail.0.host/24", address: roce("10.%[3]d.0.%[2]d/24"), subnetPerRail: true},
		{name: "10.rail.0.host/8", address: roce("10.%[3]d.0.%[2]d/8"), subnetPerRail: false},
		{name: "10.rail.host.0/31", address: roce("10.%[3]d.%[2]d.0/31"), subnetPerRail: false},
		{name: "10.0.host.rail/16", address: roce("10.0.%[2]d.%[3]d/16"), subnetPerRail: false},
		{name: "10.0.host.rail/24", address: roce("10.0.%[2]d.%[3]d/24"), subnetPerRail: false},
		{name: "10.pod.rail.host/24", address: roce("10.%[1]d.%[3]d.%[2]d/24"), subnetPerRail: false},
		{name: "IPv6 prefix per rail", address: roce("fd00:%[3]d::%[2]d/64"), subnetPerRail: true},
		{name: "InfiniBand", address: infiniBand("fe80::%[2]x:%[3]x/64"), subnetPerRail: false},
		{name: "InfiniBand subnet per rail", address: infiniBand("fec0:0:0:%[1]d::%[2]x:%[3]x/64"), subnetPerRail: true},
	}
	const rails = 8
	variants := map[string]func(client, node []portInfo) (c, n []portInfo){
		"identical hosts": func(c, n []portInfo) (_, _ []portInfo) { return c, n },
		"ports down": func(c, n []portInfo) (_, _ []portInfo) {
			portDown(&c[rnd.IntN(rails)])
			portDown(&n[rnd.IntN(rails)])
			return c, n
		},
		"devices excluded": func(c, n []portInfo) (_, _ []portInfo) {
			for range 3 {
				c[rnd.IntN(rails)].state = rdma.PortExcluded
				n[rnd.IntN(rails)].state = rdma.PortExcluded
			}
			return c, n
		},
		"storage port on both": func(c, n []portInfo) (_, _ []portInfo) {
			storage := testPort("storage", 100e9, c[0].gids[0])
			storage.gids[0].gid[12]++
			return slices.Insert(c, rnd.IntN(rails), storage), slices.Insert(n, rnd.IntN(rails), storage)
		},
		"uncabled port on the client": func(c, n []portInfo) (_, _ []portInfo) {
			uncabled := c[0]
			uncabled.device = "uncabled"
			portDown(&uncabled)
			return slices.Insert(c, rnd.IntN(rails), uncabled), n
		},
	}
	for _, scheme := range schemes {
		host := func(id int) []portInfo {
			ports := make([]portInfo, rails)
			for rail := range ports {
				ports[rail] = testPort(fmt.Sprint("rail", rail), 400e9, scheme.address(id/32, id+1, rail))
			}
			return ports
		}
		check := func(what string, client, node []portInfo) {
			var want []string
			for _, c := range client {
				works := func(n portInfo) bool { return n.device == c.device && n.usable() }
				if c.usable() && c.speed == 400e9 && slices.ContainsFunc(node, works) {
					want = append(want, c.device)
				}
			}
			ranks := rnd.Perm(256)
			got := regularPairs(client, node, func(c, n int) uint64 { return uint64(ranks[c*16+n]) })
			require.ElementsMatch(t, want, got, "%s, %s:\n%s\n%s", scheme.name, what, describePorts(client), describePorts(node))
		}
		for range 50 {
			for name, change := range variants {
				client, node := change(host(rnd.IntN(128)), host(rnd.IntN(128)))
				check(name, client, node)
			}
			if scheme.subnetPerRail {
				node := host(1)
				rnd.Shuffle(rails, func(i, j int) { node[i], node[j] = node[j], node[i] })
				check("different PCI order", host(2), node)
			}
		}
	}
}

func TestPairPorts(t *testing.T) {
	port := func(cable string, speed uint64, cidr string) portInfo { return testPort(cable, speed, v2(cidr)) }
	a := port("a", 400e9, "10.0.0.1/31")
	b := port("b", 400e9, "10.0.1.1/31")
	x := port("x", 400e9, "10.1.0.1/31")
	slowX := port("x", 200e9, "10.1.0.1/31")
	y := port("y", 400e9, "10.1.1.1/31")
	storage := port("storage", 100e9, "192.168.0.1/24")
	iwarp := portInfo{device: "iwarp", active: true, kind: kindCM, link: ibv.LinkEthernet}
	infiniBand := testPort("ib", 400e9, prefixGID(ibv.GIDTypeIB, "fe80::1/64"))
	for _, c := range []struct {
		name         string
		client, node []portInfo
		want         []string
		spares       int
	}{
		{
			name:   "node only on the storage network",
			client: []portInfo{a, storage, b},
			node:   []portInfo{storage},
			want:   []string{"storage"},
			spares: 2,
		},
		{name: "node with fewer ports", client: []portInfo{a, b}, node: []portInfo{x}, want: []string{"a-x"}, spares: 1},
		{name: "degraded link", client: []portInfo{a, b}, node: []portInfo{slowX, y}, want: []string{"b-y"}, spares: 3},
		{name: "nothing in common but the link type", client: []portInfo{a, b}, node: []portInfo{storage}, spares: 2},
		{name: "other link type", client: []portInfo{infiniBand}, node: []portInfo{a}, spares: 0},
		{name: "other connection method", client: []portInfo{iwarp}, node: []portInfo{a}, spares: 0},
		{
			name:   "rdma_cm needs no GID",
			client: []portInfo{iwarp},
			node:   []portInfo{iwarp},
			want:   []string{"iwarp"},
			spares: 0,
		},
		{name: "no ports", spares: 0},
	} {
		require.Equal(t, c.want, regularPairs(c.client, c.node, inOrder), c.name)
		require.Len(t, pairPorts(c.client, c.node, inOrder), len(c.want)+c.spares, c.name)
	}
}

func TestGIDPairs(t *testing.T) {
	a, b, far := v2("10.0.0.1/24"), v2("10.0.0.2/24"), v2("10.0.9.2/24")
	local := v2("fe80::1/64")
	for _, c := range []struct {
		name         string
		client, node []wireGID
		want         []gidPair
	}{
		{
			name:   "the node's preference wins",
			client: []wireGID{local, a},
			node:   []wireGID{far, local},
			want:   []gidPair{{a, far}, {local, local}},
		},
		{name: "same subnet first", client: []wireGID{a}, node: []wireGID{far, b}, want: []gidPair{{a, b}, {a, far}}},
		{name: "no family in common", client: []wireGID{a}, node: []wireGID{v2("2001:db8::1/64")}},
		{name: "no version in common", client: []wireGID{a}, node: []wireGID{v1("10.0.0.2/24")}},
		{name: "link-local does not pair with global", client: []wireGID{local}, node: []wireGID{v2("2001:db8::1/64")}},
		{
			name:   "bounded",
			client: []wireGID{a, a, a},
			node:   []wireGID{b, b},
			want:   slices.Repeat([]gidPair{{a, b}}, maxGIDChoices),
		},
	} {
		require.Equal(t, c.want, gidPairs(c.client, c.node), c.name)
	}
}

func TestNextPair(t *testing.T) {
	pairs := []portPair{
		{client: 0, node: 0}, {client: 1, node: 1}, {client: 0, node: 2, spare: true}, {client: 2, node: 2, spare: true},
	}
	busy := pathState{failures: 1}
	unreachable := pathState{failures: 1, unreachable: 1}
	for _, c := range []struct {
		name      string
		states    []pathState
		available []int
		want      int
	}{
		{name: "best first", states: []pathState{{}, {}, {}, {}}, available: []int{0, 1, 2, 3}, want: 0},
		{name: "failed last", states: []pathState{unreachable, {}, {}, {}}, available: []int{0, 1, 2, 3}, want: 1},
		{
			name:      "no spares while the regular pairs work",
			states:    []pathState{{}, {}, {}, {}},
			available: []int{2, 3},
			want:      -1,
		},
		{
			name:      "no spares because the node is busy",
			states:    []pathState{busy, busy, {}, {}},
			available: []int{0, 1, 2, 3},
			want:      0,
		},
		{
			name:      "another partner for a stranded port",
			states:    []pathState{unreachable, {}, {}, {}},
			available: []int{2, 3},
			want:      2,
		},
		{
			name:      "the regular partner gets another chance first",
			states:    []pathState{unreachable, {}, {}, {}},
			available: []int{0, 2, 3},
			want:      0,
		},
		{
			name:      "unless another is known to work",
			states:    []pathState{unreachable, {}, {worked: true}, {}},
			available: []int{0, 2, 3},
			want:      2,
		},
		{name: "only for that port", states: []pathState{unreachable, {}, {}, {}}, available: []int{3}, want: -1},
		{
			name:      "any spare as a last resort",
			states:    []pathState{unreachable, unreachable, {}, {}},
			available: []int{3},
			want:      3,
		},
	} {
		require.Equal(t, c.want, nextPair(pairs, c.states, func(i int) bool { return slices.Contains(c.available, i) }),
			c.name)
	}
}

func TestListPortsInPCIOrder(t *testing.T) {
	at := func(address string) func(*deviceView) { return func(v *deviceView) { v.info.PCIAddress = address } }
	views := []deviceView{
		roce("mlx5_0", at("0000:c0:00.0")), roce("rxe10"), roce("mlx5_1", at("0000:1a:00.0")), roce("rxe2"),
	}
	c := choose(Provider{DenyDevices: []string{"*"}}, views, nil)
	var names []string
	for _, p := range newPortSet(c, views, make([]*nic, len(views))).ports {
		names = append(names, p.device)
	}
	require.Equal(t, []string{"rxe2", "rxe10", "mlx5_1", "mlx5_0"}, names)
}

func TestRailsPerConnection(t *testing.T) {
	for nodes, want := range map[int]int{0: 8, 1: 8, 3: 5, 8: 2, 256: 2} {
		require.Equal(t, want, railsPerConnection(nodes), "%d nodes", nodes)
	}
}
