package verbs

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func gidOf(addr string) ibv.GID { return netip.MustParseAddr(addr).As16() }

func entry(index int, typ ibv.GIDType, addr string) ibv.GIDEntry {
	return ibv.GIDEntry{Index: index, Type: typ, GID: gidOf(addr)}
}

func TestGIDRank(t *testing.T) {
	const v1, v2, ib, unknown = ibv.GIDTypeRoCEv1, ibv.GIDTypeRoCEv2, ibv.GIDTypeIB, ibv.GIDTypeUnknown
	for _, c := range []struct {
		name string
		e    ibv.GIDEntry
		link ibv.LinkLayer
		want int
	}{
		{name: "RoCE v2 IPv4", e: entry(1, v2, "::ffff:10.0.0.1"), link: ibv.LinkEthernet, want: 1},
		{name: "RoCE v2 global IPv6", e: entry(1, v2, "2001:db8::1"), link: ibv.LinkEthernet, want: 1},
		{name: "RoCE v2 private IPv6", e: entry(1, v2, "fd00::1"), link: ibv.LinkEthernet, want: 1},
		{name: "RoCE v2 link-local IPv6", e: entry(1, v2, "fe80::1"), link: ibv.LinkEthernet, want: 2},
		{name: "RoCE v2 link-local IPv4", e: entry(1, v2, "::ffff:169.254.3.4"), link: ibv.LinkEthernet, want: 2},
		{name: "RoCE v1 IPv4", e: entry(1, v1, "::ffff:10.0.0.1"), link: ibv.LinkEthernet, want: 3},
		{name: "RoCE v1 link-local", e: entry(1, v1, "fe80::1"), link: ibv.LinkEthernet, want: 4},
		{name: "type unknown", e: entry(1, unknown, "::ffff:10.0.0.1"), link: ibv.LinkEthernet, want: 5},
		{name: "loopback", e: entry(1, v2, "::ffff:127.0.0.1"), link: ibv.LinkEthernet, want: 6},
		{name: "loopback IPv6", e: entry(1, v2, "::1"), link: ibv.LinkEthernet, want: 6},
		{name: "zero", e: entry(1, v2, "::"), link: ibv.LinkEthernet, want: 0},
		{name: "zero IPv4", e: entry(1, v2, "::ffff:0.0.0.0"), link: ibv.LinkEthernet, want: 0},
		{name: "multicast", e: entry(1, v2, "ff02::1"), link: ibv.LinkEthernet, want: 0},
		{name: "InfiniBand", e: entry(0, ib, "fe80::2:c903:0:1"), link: ibv.LinkInfiniBand, want: 1},
		{name: "InfiniBand zero", e: entry(0, ib, "::"), link: ibv.LinkInfiniBand, want: 0},
	} {
		got, why := gidRank(c.e, c.link)
		require.Equal(t, c.want, got, c.name)
		require.NotEmpty(t, why, c.name)
	}
}

func TestRankGIDs(t *testing.T) {
	all := []ibv.GIDEntry{
		entry(0, ibv.GIDTypeRoCEv1, "fe80::1"), entry(1, ibv.GIDTypeRoCEv2, "fe80::1"),
		entry(2, ibv.GIDTypeRoCEv1, "::ffff:10.0.0.1"),
		entry(3, ibv.GIDTypeRoCEv2, "::ffff:10.0.0.1"), entry(4, ibv.GIDTypeRoCEv2, "::"),
		entry(5, ibv.GIDTypeRoCEv2, "2001:db8::1"),
	}
	want := []int{3, 5, 1, 2, 0}
	rnd := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	for range 20 { // the result must not depend on the input order
		rnd.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
		var got []int
		for _, e := range rankGIDs(all, ibv.LinkEthernet) {
			got = append(got, e.Index)
		}
		require.Equal(t, want, got)
	}
}

// roce returns a usable single-port device.
func roce(name string, change ...func(*deviceView)) deviceView {
	v := deviceView{
		info: ibv.DeviceInfo{Name: name, Transport: ibv.TransportIB, NodeType: "channel adapter", NUMANode: -1},
		attr: ibv.DeviceAttr{Ports: 1, MaxQP: 100},
		ports: []portView{{
			number: 1,
			attr: ibv.PortAttr{
				State:         ibv.PortActive,
				PhysState:     "link up",
				LinkLayer:     ibv.LinkEthernet,
				ActiveMTU:     ibv.MTU1024,
				GIDTableLen:   16,
				BitsPerSecond: 100e9,
			},
			gids: []ibv.GIDEntry{entry(0, ibv.GIDTypeRoCEv1, "fe80::1"), entry(1, ibv.GIDTypeRoCEv2, "fe80::1"),
				entry(2, ibv.GIDTypeRoCEv2, "::ffff:10.0.0.1"), entry(3, ibv.GIDTypeRoCEv2, "::ffff:10.0.0.2")},
		}},
	}
	for _, c := range change {
		c(&v)
	}
	return v
}

func TestChoose(t *testing.T) {
	down := func(v *deviceView) { v.ports[0].attr.State, v.ports[0].attr.PhysState = ibv.PortDown, "polling" }
	slow := func(v *deviceView) { v.ports[0].attr.BitsPerSecond = 10e9 }
	efa := func(v *deviceView) { v.info.Unusable = "EFA has no reliable connections (RC)" }
	iwarp := func(v *deviceView) { v.info.Transport = ibv.TransportIWARP }
	noGID := func(v *deviceView) { v.ports[0].gids = nil }
	broken := func(v *deviceView) { v.err, v.ports = fmt.Errorf("permission denied"), nil }
	infiniBand := func(v *deviceView) {
		v.ports[0].attr.LinkLayer = ibv.LinkInfiniBand
		v.ports[0].gids = []ibv.GIDEntry{entry(0, ibv.GIDTypeIB, "fe80::2")}
		v.ports[0].pkeys = []uint16{0xffff, 0x8001, 0x0002}
	}
	inNamespace := func(v *deviceView) { v.ports[0].gids[3].Local = true }
	address := []netip.Addr{netip.MustParseAddr("10.0.0.2")}
	twoPorts := func(v *deviceView) {
		second := v.ports[0]
		second.number = 2
		v.ports = append(v.ports, second)
	}
	for _, c := range []struct {
		name    string
		p       Provider
		views   []deviceView
		noCM    bool
		want    []string // device/port/GID indexes of each selected port
		problem string   // substring of ErrSettings, if that is expected
		verdict string   // substring of the reason why the first port or device is not used
	}{
		{name: "best GID first", views: []deviceView{roce("mlx5_0")}, want: []string{"mlx5_0/1/2,3,1,0"}},
		{
			name:  "two devices, two rails",
			views: []deviceView{roce("mlx5_0"), roce("mlx5_1")},
			want:  []string{"mlx5_0/1/2,3,1,0", "mlx5_1/1/2,3,1,0"},
		},
		{
			name:  "both ports",
			views: []deviceView{roce("mlx5_0", twoPorts)},
			want:  []string{"mlx5_0/1/2,3,1,0", "mlx5_0/2/2,3,1,0"},
		},
		{
			name:  "one port configured",
			p:     Provider{Port: 2},
			views: []deviceView{roce("mlx5_0", twoPorts)},
			want:  []string{"mlx5_0/2/2,3,1,0"},
		},
		{name: "nonexistent port", p: Provider{Port: 2}, views: []deviceView{roce("mlx5_0")}, problem: "port 2"},
		{
			name:    "EFA skipped",
			views:   []deviceView{roce("rdmap0", efa), roce("mlx5_0")},
			want:    []string{"mlx5_0/1/2,3,1,0"},
			verdict: "EFA has no reliable connections",
		},
		{
			name:    "EFA named",
			p:       Provider{Devices: []string{"rdmap0"}},
			views:   []deviceView{roce("rdmap0", efa)},
			problem: "this host has rdmap0 (EFA",
		},
		{
			name:    "denied",
			p:       Provider{DenyDevices: []string{"mlx5_*"}},
			views:   []deviceView{roce("mlx5_0"), roce("rxe0")},
			want:    []string{"rxe0/1/2,3,1,0"},
			verdict: `denied by "mlx5_*"`,
		},
		{
			name:    "deny wins",
			p:       Provider{Devices: []string{"mlx5_0"}, DenyDevices: []string{"mlx5_0"}},
			views:   []deviceView{roce("mlx5_0")},
			verdict: "denied",
		},
		{
			name:    "allowed by pattern",
			p:       Provider{Devices: []string{"rxe*"}},
			views:   []deviceView{roce("mlx5_0"), roce("rxe0")},
			want:    []string{"rxe0/1/2,3,1,0"},
			verdict: "(rxe*)",
		},
		{
			name:    "named and missing",
			p:       Provider{Devices: []string{"mlx5_7"}},
			views:   []deviceView{roce("mlx5_0")},
			problem: "no suitable device matches mlx5_7; this host has mlx5_0",
		},
		{
			name:  "one of the named is missing",
			p:     Provider{Devices: []string{"mlx5_0", "mlx5_7"}},
			views: []deviceView{roce("mlx5_0")},
			want:  []string{"mlx5_0/1/2,3,1,0"},
		},
		{name: "named, no device at all", p: Provider{Devices: []string{"mlx5_7"}}, verdict: "this host has no RDMA device"},
		{name: "port down", views: []deviceView{roce("mlx5_0", down), roce("mlx5_1")}, want: []string{"mlx5_1/1/2,3,1,0"}},
		{
			name:    "port down, named",
			p:       Provider{Devices: []string{"mlx5_0", "mlx5_1"}},
			views:   []deviceView{roce("mlx5_0", down), roce("mlx5_1")},
			want:    []string{"mlx5_1/1/2,3,1,0"},
			verdict: "state is down (polling)",
		},
		{
			name:  "unusable port does not affect the speed threshold",
			views: []deviceView{roce("mlx5_0", noGID), roce("rxe0", slow)},
			want:  []string{"rxe0/1/2,3,1,0"},
		},
		{
			name:  "slow port skipped",
			views: []deviceView{roce("mlx5_0"), roce("rxe0", slow)},
			want:  []string{"mlx5_0/1/2,3,1,0"},
		},
		{
			name:  "slow but named",
			p:     Provider{Devices: []string{"mlx5_*", "rxe0"}},
			views: []deviceView{roce("mlx5_0"), roce("rxe0", slow)},
			want:  []string{"mlx5_0/1/2,3,1,0", "rxe0/1/2,3,1,0"},
		},
		{name: "slow and alone", views: []deviceView{roce("rxe0", slow)}, want: []string{"rxe0/1/2,3,1,0"}},
		{
			name:  "denied device does not affect the speed threshold",
			p:     Provider{DenyDevices: []string{"mlx5_0"}},
			views: []deviceView{roce("mlx5_0"), roce("rxe0", slow)},
			want:  []string{"rxe0/1/2,3,1,0"},
		},
		{
			name:  "GID indexes",
			p:     Provider{GIDIndexes: []int{3, 2}},
			views: []deviceView{roce("mlx5_0")},
			want:  []string{"mlx5_0/1/3,2"},
		},
		{
			name:    "GID index out of range",
			p:       Provider{GIDIndexes: []int{40}},
			views:   []deviceView{roce("mlx5_0")},
			problem: "GID index 40 is out of range (table size 16)",
		},
		{
			name:    "GID index not filled yet",
			p:       Provider{GIDIndexes: []int{5}},
			views:   []deviceView{roce("mlx5_0")},
			verdict: "GID index 5 is not usable; available GIDs: 2 (10.0.0.1, RoCE v2)",
		},
		{
			name:  "one of the GID indexes",
			p:     Provider{GIDIndexes: []int{5, 3}},
			views: []deviceView{roce("mlx5_0")},
			want:  []string{"mlx5_0/1/3"},
		},
		{
			name:  "settings apply to their link types",
			p:     Provider{PKey: 0x8001, GIDIndexes: []int{3}, GIDAddresses: address},
			views: []deviceView{roce("mlx5_0"), roce("mlx5_1", infiniBand)},
			want:  []string{"mlx5_0/1/3", "mlx5_1/1/0"},
		},
		{
			name:    "GID index without RoCE",
			p:       Provider{GIDIndexes: []int{3}},
			views:   []deviceView{roce("mlx5_0", infiniBand)},
			problem: "no port is RoCE",
		},
		{
			name:    "address without Ethernet",
			p:       Provider{GIDAddresses: address},
			views:   []deviceView{roce("mlx5_0", infiniBand)},
			problem: "no port is RoCE or iWARP",
		},
		{
			name:    "GIDs of other network namespaces",
			views:   []deviceView{roce("mlx5_0"), roce("mlx5_1", inNamespace), roce("mlx5_2", infiniBand)},
			want:    []string{"mlx5_1/1/3", "mlx5_2/1/0"},
			verdict: "no usable GID",
		},
		{name: "no GID", views: []deviceView{roce("mlx5_0", noGID)}},
		{
			name:    "no GID, named",
			p:       Provider{Devices: []string{"mlx5_0"}},
			views:   []deviceView{roce("mlx5_0", noGID)},
			verdict: "no usable GID",
		},
		{
			name:    "P_Key without InfiniBand",
			p:       Provider{PKey: 0x8001},
			views:   []deviceView{roce("mlx5_0")},
			problem: "no port is InfiniBand",
		},
		{
			name:    "P_Key absent",
			p:       Provider{PKey: 0x8123},
			views:   []deviceView{roce("mlx5_0", infiniBand)},
			verdict: "P_Key 0x8123 is not in the port's partition key table, which has 0xffff, 0x8001, 0x0002",
		},
		{
			name:    "cannot be opened",
			views:   []deviceView{roce("mlx5_0", broken)},
			verdict: "cannot be opened: permission denied",
		},
		{name: "iWARP", views: []deviceView{roce("siw0", iwarp)}, want: []string{"siw0/1/0,1,2,3"}},
		{name: "iWARP without rdma_cm", noCM: true, views: []deviceView{roce("siw0", iwarp)}, verdict: "rdma_cm: no cm here"},
	} {
		t.Run(c.name, func(t *testing.T) {
			var cm error
			if c.noCM {
				cm = fmt.Errorf("no cm here")
			}
			got := choose(c.p, c.views, cm)
			var rails []string
			for _, r := range got.rails {
				var gids []string
				for _, g := range r.gids {
					gids = append(gids, fmt.Sprint(g.Index))
				}
				rails = append(rails, fmt.Sprintf("%s/%d/%s", r.device, r.port, strings.Join(gids, ",")))
			}
			if c.problem == "" {
				require.Equal(t, c.want, rails)
			}
			require.Len(t, got.devices, len(c.views))
			if c.problem == "" {
				require.NoError(t, got.settingsErr)
			} else {
				require.ErrorIs(t, got.err(), ErrSettings)
				require.ErrorContains(t, got.err(), c.problem)
			}
			require.Contains(t, got.states[0].Reason, c.verdict)
			if len(c.want) == 0 {
				require.Error(t, got.err(), "having no usable rail must be an error")
			}
			for _, d := range got.devices {
				require.NotEmpty(t, d.Verdict, "every device has a verdict")
			}
		})
	}
}

func TestPKeyIndex(t *testing.T) {
	// The high bit of a key means full membership, and the others name the partition.
	table := []uint16{0xffff, 0x0005, 0x8005, 0}
	for _, c := range []struct {
		name  string
		pkey  uint16
		index int
		ok    bool
	}{
		{name: "no key given", pkey: 0, index: 0, ok: true},
		{name: "default partition", pkey: 0xffff, index: 0, ok: true},
		{name: "default partition, limited", pkey: 0x7fff, index: 0, ok: true},
		{name: "full member", pkey: 0x8005, index: 2, ok: true},
		{name: "full membership is preferred", pkey: 0x0005, index: 2, ok: true},
		{name: "unknown partition", pkey: 0x8006, index: -1, ok: false},
		{name: "empty entry", pkey: 0x8000, index: -1, ok: false},
	} {
		i, ok := pkeyIndex(table, c.pkey)
		require.Equal(t, c.ok, ok, c.name)
		require.Equal(t, c.index, i, c.name)
	}
	i, ok := pkeyIndex([]uint16{0xffff, 0x0009}, 0x8009)
	require.True(t, ok, "limited membership is the fallback")
	require.Equal(t, 1, i)
}

func indexes(gids []ibv.GIDEntry) []int {
	var all []int
	for _, e := range gids {
		all = append(all, e.Index)
	}
	return all
}

// Nodes that share a device each use the GID that matches their IP address.
func TestGIDByAddress(t *testing.T) {
	entry := func(index int, addr string, typ ibv.GIDType) ibv.GIDEntry {
		return ibv.GIDEntry{Index: index, GID: ibv.GID(netip.MustParseAddr(addr).As16()), Type: typ}
	}
	ranked := rankGIDs([]ibv.GIDEntry{
		entry(0, "fe80::1", ibv.GIDTypeRoCEv2), entry(1, "10.0.0.1", ibv.GIDTypeRoCEv1),
		entry(2, "10.0.0.1", ibv.GIDTypeRoCEv2),
		entry(3, "10.0.0.2", ibv.GIDTypeRoCEv1), entry(4, "10.0.0.2", ibv.GIDTypeRoCEv2),
	}, ibv.LinkEthernet)
	addr := netip.MustParseAddr
	require.Equal(t, []int{2, 4, 0, 1, 3}, indexes(Provider{}.byAddress(ranked)))
	require.Equal(t, []int{4, 3, 2, 0, 1}, indexes(Provider{PreferAddress: addr("10.0.0.2")}.byAddress(ranked)))
	require.Equal(t, []int{4, 3, 2, 0, 1}, indexes(Provider{PreferAddress: addr("::ffff:10.0.0.2")}.byAddress(ranked)))
	require.Equal(t, []int{2, 4, 0, 1, 3}, indexes(Provider{PreferAddress: addr("192.0.2.1")}.byAddress(ranked)),
		"an unknown preferred address is ignored")
	only := Provider{GIDAddresses: []netip.Addr{addr("10.0.0.1")}}
	require.Equal(t, []int{2, 1}, indexes(only.byAddress(ranked)))

	view := deviceView{
		info: ibv.DeviceInfo{Name: "rxe0", Transport: ibv.TransportIB},
		ports: []portView{{
			number: 1,
			attr:   ibv.PortAttr{State: ibv.PortActive, LinkLayer: ibv.LinkEthernet, GIDTableLen: 5},
			gids:   ranked,
			pkeys:  []uint16{0xffff},
		}},
	}
	chosen := choose(Provider{PreferAddress: addr("10.0.0.2")}, []deviceView{view}, nil)
	require.NoError(t, chosen.err())
	require.Equal(t, 4, chosen.rails[0].gids[0].Index)
	chosen = choose(Provider{GIDAddresses: []netip.Addr{addr("10.0.0.2"), addr("192.0.2.1")}}, []deviceView{view}, nil)
	require.NoError(t, chosen.err(), "a missing address must not affect the others")
	other := view
	other.info.Name, other.ports = "rxe1", []portView{view.ports[0]}
	other.ports[0].gids = ranked[:1]
	chosen = choose(Provider{GIDAddresses: []netip.Addr{addr("10.0.0.2")}}, []deviceView{view, other}, nil)
	require.NoError(t, chosen.err())
	require.Len(t, chosen.rails, 1)
	require.Contains(t, chosen.devices[1].Ports[0].Verdict, "10.0.0.2")
}
