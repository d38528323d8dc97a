package doctor

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma/verbs"
)

// Baseline hosts that test cases modify.
var (
	libraries = []verbs.Library{{Name: "libibverbs.so.1", Found: true}, {Name: "librdmacm.so.1", Found: true}}

	bare = func() (Host, verbs.Report) {
		return Host{Kernel: "6.1"}, verbs.Report{
			Build: "built with verbs", Libraries: libraries, Verdict: "not used: this host has no RDMA device",
		}
	}
	// roce is a host with one working RoCE port.
	roce = func() (Host, verbs.Report) {
		h := Host{
			Kernel:      "6.1",
			UID:         1000,
			PageBytes:   4 << 10,
			Devices:     []string{"mlx5_0"},
			DeviceFiles: []DeviceFile{{Path: "/dev/infiniband/uverbs0", Mode: "crw-rw-rw-"}},
			Modules:     []Module{{"ib_uverbs", true}, {"rdma_ucm", true}},
			NUMA:        []NUMANode{{0, "0-3", true}, {1, "4-7", false}},
			Interfaces:  []Interface{{"eth0", 9000}},
		}
		v := verbs.Report{
			Build:     "built with verbs",
			Libraries: libraries,
			Usable:    true,
			Verdict:   "used: mlx5_0 port 1",
			Memlock:   verbs.Memlock{Soft: -1, Hard: -1},
			Devices: []verbs.Device{{
				Name:      "mlx5_0",
				Transport: "ib",
				Used:      true,
				NUMANode:  0,
				Verdict:   "used",
				Limits:    verbs.Limits{ReadsServed: 16, ReadsOutbound: 16},
				Ports: []verbs.Port{{
					Number:        1,
					State:         "active",
					LinkLayer:     "Ethernet",
					MTU:           4096,
					MaxMTU:        4096,
					BitsPerSecond: 100e9,
					Used:          true,
					GIDs: []verbs.GID{{
						Index:   3,
						Address: "10.0.0.1",
						Type:    "RoCE v2",
						Netdev:  "eth0",
						Rank:    1,
						Used:    true,
						Verdict: "RoCE v2, routable",
					}},
				}},
			}},
		}
		return h, v
	}
	broken = func(h Host, v verbs.Report) (Host, verbs.Report) {
		v.Usable, v.Devices, v.Verdict = false, nil, "not used: no device can be used"
		return h, v
	}
)

// want describes an expected finding. The message and remedy are matched as substrings.
type want struct {
	level   Level
	area    string
	message string
	advice  string
}

func TestDiagnoseHost(t *testing.T) {
	iwarp := func(v *verbs.Report) {
		v.Devices[0].Transport, v.Devices[0].Ports[0].MTU = "iwarp", 1024
	}
	for name, c := range map[string]struct {
		base   func() (Host, verbs.Report)
		change func(h *Host, v *verbs.Report)
		req    Requirements
		want   []want
	}{
		"no device": {base: bare, want: []want{
			{level: Notice, area: "devices", message: "no RDMA device", advice: "rdma link add"},
		}},
		"no device, required": {
			base: bare,
			req:  Requirements{RequireRDMA: true},
			want: []want{
				{level: Problem, area: "devices", message: "no RDMA device", advice: "rdma link add"},
			},
		},
		"no device in a container": {
			base: bare, change: func(h *Host, _ *verbs.Report) { h.Container = "kubernetes" },
			want: []want{
				{level: Notice, area: "devices", message: "no RDMA device", advice: "device plugin"},
			},
		},
		"adapter without driver": {
			base: bare, change: func(h *Host, _ *verbs.Report) {
				h.Adapters = []Adapter{{Address: "0000:81:00.0", Vendor: "15b3"}}
			},
			want: []want{
				{level: Notice, area: "devices", message: "PCI 0000:81:00.0", advice: "modprobe mlx5_ib ib_uverbs"},
			},
		},
		"healthy": {base: roce},
		"arena larger than the host": {
			base: roce, change: func(h *Host, _ *verbs.Report) {
				h.MemoryBytes = 64 << 30
			}, req: Requirements{ArenaBytes: 1 << 40},
			want: []want{
				{level: Problem, area: "memory", message: "does not fit in this host's 64 GiB", advice: "--memory"},
			},
		},
		"no cgo": {
			base: func() (Host, verbs.Report) { return broken(roce()) },
			change: func(_ *Host, v *verbs.Report) {
				v.Build = "built without cgo"
				v.Libraries = []verbs.Library{
					{Name: "libibverbs.so.1", Problem: v.Build}, {Name: "librdmacm.so.1", Problem: v.Build},
				}
			},
			want: []want{
				{
					level:   Problem,
					area:    "libraries",
					message: "mlx5_0, but this program cannot use it: built without cgo",
					advice:  "CGO_ENABLED=1",
				},
			},
		},
		"no cgo, and no device": {
			base: bare, change: func(_ *Host, v *verbs.Report) {
				v.Build = "built without cgo"
				v.Libraries = []verbs.Library{{Name: "libibverbs.so.1", Problem: v.Build}}
			},
			want: []want{
				{level: Notice, area: "devices", message: "no RDMA device"},
			},
		},
		"no library": {
			base: func() (Host, verbs.Report) { return broken(roce()) },
			change: func(_ *Host, v *verbs.Report) {
				v.Libraries = []verbs.Library{{Name: "libibverbs.so.1", Problem: "no such file"}, libraries[1]}
			},
			want: []want{
				{
					level:   Problem,
					area:    "libraries",
					message: "libibverbs.so.1 was not found: no such file",
					advice:  "install rdma-core",
				},
			},
		},
		"no module": {
			base:   func() (Host, verbs.Report) { return broken(roce()) },
			change: func(h *Host, _ *verbs.Report) { h.DeviceFiles, h.Modules = nil, []Module{{"ib_uverbs", false}} },
			want: []want{
				{level: Problem, area: "devices", message: "ib_uverbs is not loaded", advice: "modprobe ib_uverbs"},
			},
		},
		"no device file": {
			base:   func() (Host, verbs.Report) { return broken(roce()) },
			change: func(h *Host, _ *verbs.Report) { h.DeviceFiles = nil },
			want: []want{
				{level: Problem, area: "devices", message: "no /dev/infiniband/uverbs*", advice: "udev"},
			},
		},
		"no device file in a container": {
			base:   func() (Host, verbs.Report) { return broken(roce()) },
			change: func(h *Host, _ *verbs.Report) { h.DeviceFiles, h.Container = nil, "docker" },
			want: []want{
				{
					level:   Problem,
					area:    "devices",
					message: "this container has no /dev/infiniband/uverbs*",
					advice:  "--device=/dev/infiniband",
				},
			},
		},
		"device file owned by root": {
			base: func() (Host, verbs.Report) { return broken(roce()) },
			change: func(h *Host, _ *verbs.Report) {
				h.DeviceFiles[0].Mode, h.DeviceFiles[0].Problem = "crw-------", "permission denied"
			},
			want: []want{
				{
					level:   Problem,
					area:    "devices",
					message: "uverbs0 (crw-------) cannot be opened by user 1000: permission denied",
					advice:  "udev rule",
				},
			},
		},
		"port down": {
			base: func() (Host, verbs.Report) { return broken(roce()) },
			change: func(_ *Host, v *verbs.Report) {
				v.Verdict = "not used: no device can be used: mlx5_0: port 1 is down (polling)"
			},
			want: []want{
				{level: Problem, area: "devices", message: "mlx5_0: port 1 is down", advice: "verdict"},
			},
		},
		"unknown device name": {
			base:   roce,
			change: func(_ *Host, v *verbs.Report) { v.Problems = []string{`device "mlx9" does not exist`} },
			want: []want{
				{level: Problem, area: "devices", message: "mlx9", advice: "correct"},
			},
		},
		"one of two devices unused": {
			base: roce,
			change: func(_ *Host, v *verbs.Report) {
				v.Devices = append(v.Devices, verbs.Device{
					Name: "mlx5_1", Verdict: "no port can be used", Ports: []verbs.Port{{Number: 1, Verdict: "it is down"}},
				})
			},
			want: []want{
				{
					level:   Notice,
					area:    "device mlx5_1",
					message: "no port can be used; port 1: it is down",
					advice:  "no action needed",
				},
			},
		},
		"iWARP without rdma_cm": {
			base: roce,
			change: func(_ *Host, v *verbs.Report) {
				v.Devices = append(v.Devices,
					verbs.Device{Name: "siw0", Transport: "iwarp", Verdict: "iWARP connects by rdma_cm only"})
			},
			want: []want{
				{level: Notice, area: "device siw0", message: "needs /dev/infiniband/rdma_cm", advice: "modprobe rdma_ucm"},
			},
		},
		"remote NUMA node": {
			base: roce, change: func(_ *Host, v *verbs.Report) { v.Devices[0].NUMANode = 1 },
			want: []want{
				{level: Notice, area: "device mlx5_0", message: "NUMA node 1", advice: "--cpunodebind=1"},
			},
		},
		"NUMA unknown": {base: roce, change: func(_ *Host, v *verbs.Report) { v.Devices[0].NUMANode = -1 }},
		"low READ depth": {base: roce, change: func(_ *Host, v *verbs.Report) {
			v.Devices[0].Limits.ReadsServed = 1
		}, want: []want{
			{level: Notice, area: "device mlx5_0", message: "1 READs at a time"},
		}},
		"no jumbo frames": {
			base: roce,
			change: func(h *Host, v *verbs.Report) {
				h.Interfaces[0].MTU, v.Devices[0].Ports[0].MTU = 1500, 1024
			},
			want: []want{
				{
					level:   Notice,
					area:    "device mlx5_0 port 1",
					message: "path MTU is 1024, because the MTU of eth0 is 1500",
					advice:  "mtu 9000",
				},
			},
		},
		"MTU ignored for iWARP": {base: roce, change: func(h *Host, v *verbs.Report) {
			h.Interfaces[0].MTU = 1500
			iwarp(v)
		}},
		"GID is link-local": {
			base: roce,
			change: func(_ *Host, v *verbs.Report) {
				g := &v.Devices[0].Ports[0].GIDs[0]
				g.Rank, g.Verdict = 2, "RoCE v2, link-local"
			},
			want: []want{
				{
					level:   Notice,
					area:    "device mlx5_0 port 1",
					message: "RoCE v2, link-local",
					advice:  "give the interface eth0 an IP address",
				},
			},
		},
		"memlock of a client": {
			base: roce, change: func(_ *Host, v *verbs.Report) { v.Memlock.Soft = 8 << 20 },
			want: []want{
				{level: Notice, area: "memory", message: "8.0 MiB", advice: "ulimit -l"},
			},
		},
		"memlock of a node": {
			base: roce, change: func(_ *Host, v *verbs.Report) {
				v.Memlock.Soft = 1 << 30
			}, req: Requirements{ArenaBytes: 16 << 30},
			want: []want{
				{level: Problem, area: "memory", message: "is 1.0 GiB, but 16 GiB are needed", advice: "LimitMEMLOCK"},
			},
		},
		"memlock suffices": {base: roce, change: func(_ *Host, v *verbs.Report) {
			v.Memlock.Soft = 16 << 30
		}, req: Requirements{ArenaBytes: 16 << 30}},
		"memlock times devices": {
			base: roce, req: Requirements{ArenaBytes: 16 << 30},
			change: func(_ *Host, v *verbs.Report) {
				v.Memlock.Soft = 16 << 30
				v.Devices = append(v.Devices, v.Devices[0])
			},
			want: []want{
				{level: Problem, area: "memory", message: "32 GiB are needed (arena size 16 GiB, device count 2)"},
			},
		},
		"CAP_IPC_LOCK": {
			base:   roce,
			req:    Requirements{ArenaBytes: 16 << 30},
			change: func(_ *Host, v *verbs.Report) { v.Memlock.Soft, v.Memlock.Exempt = 8<<20, true },
		},
		"CAP_IPC_LOCK with iWARP": {
			base:   roce,
			req:    Requirements{ArenaBytes: 16 << 30},
			change: func(_ *Host, v *verbs.Report) { v.Memlock.Soft, v.Memlock.Exempt = 8<<20, true; iwarp(v) },
			want: []want{
				{level: Problem, area: "memory", message: "16 GiB are needed"},
			},
		},
		"memlock without a device": {
			base:   bare,
			req:    Requirements{ArenaBytes: 16 << 30},
			change: func(_ *Host, v *verbs.Report) { v.Memlock.Soft = 8 << 20 },
			want: []want{
				{level: Notice, area: "devices", message: "no RDMA device"},
			},
		},
		"small pages": {base: roce, change: func(h *Host, _ *verbs.Report) { h.SmallPages = true }, want: []want{
			{level: Notice, area: "memory", message: "no huge pages", advice: "nr_hugepages"},
		}},
		"small pages without a device": {base: bare, change: func(h *Host, _ *verbs.Report) { h.SmallPages = true },
			want: []want{{level: Notice, area: "devices", message: "no RDMA device"}},
		},
		"too few reserved huge pages": {
			base: roce, req: Requirements{ArenaBytes: 8 << 30}, change: func(h *Host, _ *verbs.Report) {
				h.SmallPages = true
				h.HugePages = []HugePages{{Bytes: 2 << 20, Total: 8}, {Bytes: 1 << 30, Total: 8, Free: 8}}
			},
			want: []want{{level: Problem, area: "memory", message: "16 MiB are reserved", advice: "nr_hugepages"}},
		},
		"pages of 64 KiB": {
			base: roce, req: Requirements{ArenaBytes: 8 << 30}, change: func(h *Host, _ *verbs.Report) {
				h.SmallPages = true
				h.PageBytes = 64 << 10
			},
			want: []want{{level: Notice, area: "memory", message: "take only 64 GiB", advice: "hugepages-2048kB"}},
		},
		"only relaxed ordering": {
			base:   roce,
			change: func(_ *Host, v *verbs.Report) { v.Devices[0].RelaxedOnly = true },
			want:   []want{{level: Problem, area: "devices", message: "only with relaxed ordering", advice: "--transports"}},
		},
		"reserved huge pages": {base: roce, req: Requirements{ArenaBytes: 16 << 20}, change: func(h *Host, _ *verbs.Report) {
			h.SmallPages = true
			h.HugePages = []HugePages{{Bytes: 2 << 20, Total: 8}}
		}},
		"cgroup limits": {base: roce, change: func(h *Host, _ *verbs.Report) {
			h.CgroupRDMA = []string{"mlx5_0 hca_handle=2 hca_object=max"}
		}, want: []want{
			{level: Notice, area: "devices", message: "hca_handle=2", advice: "rdma.max"},
		}},
	} {
		t.Run(name, func(t *testing.T) {
			h, v := c.base()
			if c.change != nil {
				c.change(&h, &v)
			}
			mustFind(t, c.want, diagnose(&Report{Host: h, RDMA: v}, c.req))
		})
	}
}

func mustFind(t *testing.T, wanted []want, got []Finding) {
	t.Helper()
	require.Len(t, got, len(wanted), "%+v", got)
	for i, w := range wanted {
		f := got[i]
		require.Equal(t, w.level, f.Level, "%+v", f)
		require.Equal(t, w.area, f.Area, "%+v", f)
		require.Contains(t, f.Message, w.message)
		require.Contains(t, f.Remedy, w.advice)
		require.NotEmpty(t, f.Remedy, "every finding needs a remedy")
	}
}

func TestDiagnoseCluster(t *testing.T) {
	good := func() Node {
		return Node{
			ID:        2,
			Address:   "10.0.0.2:7400",
			Transport: "verbs",
			Reason:    "shm: another host",
			Paths: []Path{
				{Transport: "shm", Reason: "another_host"},
				{Transport: "verbs", Usable: true, Reason: "none", P50: 3000},
				{Transport: "tcp", Usable: true, Reason: "none", P50: 40_000},
				{Transport: "grpc", Usable: true, Reason: "none", P50: 300_000},
			},
		}
	}
	for name, c := range map[string]struct {
		base   func() (Host, verbs.Report)
		change func(c *Cluster, n *Node)
		req    Requirements
		want   []want
	}{
		"healthy": {change: func(*Cluster, *Node) {}},
		"no cluster": {change: func(c *Cluster, _ *Node) {
			c.Error = "connection refused"
			c.Nodes = nil
		}, want: []want{
			{level: Problem, area: "cluster", message: "connection refused", advice: "--endpoints"},
		}},
		"node unreachable": {change: func(_ *Cluster, n *Node) {
			*n = Node{ID: 2, Address: n.Address, Error: "timeout"}
		}, want: []want{
			{level: Problem, area: "node 2", message: "timeout", advice: "10.0.0.2:7400"},
		}},
		"no device here": {
			base: bare,
			change: func(_ *Cluster, n *Node) {
				n.Transport, n.Paths[1] = "tcp", Path{Transport: "verbs", Reason: "unsupported", Detail: "no RDMA device"}
			},
			want: []want{
				{level: Notice, area: "devices", message: "no RDMA device"},
			},
		},
		"no device here, required": {
			base: bare, req: Requirements{RequireRDMA: true},
			change: func(_ *Cluster, n *Node) {
				n.Transport, n.Paths[1] = "tcp", Path{Transport: "verbs", Reason: "unsupported", Detail: "no RDMA device"}
			},
			want: []want{
				{level: Problem, area: "devices", message: "no RDMA device"},
				{level: Problem, area: "node 2", message: "verbs failed", advice: "RDMA devices"},
			},
		},
		"verbs do not connect": {
			change: func(_ *Cluster, n *Node) {
				n.Transport, n.Paths[1] = "tcp", Path{Transport: "verbs", Reason: "timeout", Detail: "RTR: ETIMEDOUT"}
			},
			want: []want{
				{level: Problem, area: "node 2", message: "verbs failed: RTR: ETIMEDOUT", advice: "ping"},
			},
		},
		"shm of another user": {
			change: func(_ *Cluster, n *Node) {
				n.SameHost, n.Paths[0] = true, Path{Transport: "shm", Reason: "revoked", Detail: "user 1000 is not admitted"}
			},
			want: []want{
				{level: Problem, area: "node 2", message: "user 1000 is not admitted", advice: "--shm-uids"},
			},
		},
		"shm outside the container": {
			change: func(_ *Cluster, n *Node) {
				n.SameHost, n.Paths[0] = true, Path{Transport: "shm", Reason: "unsupported", Detail: "socket is not visible"}
			},
			want: []want{
				{level: Problem, area: "node 2", message: "socket is not visible", advice: "mount the node's --shm-dir"},
			},
		},
		"fallback unavailable": {
			change: func(_ *Cluster, n *Node) {
				n.Paths[2] = Path{Transport: "tcp", Reason: "timeout", Detail: "dial timeout"}
			},
			want: []want{
				{level: Notice, area: "node 2", message: "fallback for verbs: dial timeout", advice: "firewall"},
			},
		},
		"plain text, TLS required": {
			change: func(_ *Cluster, n *Node) {
				n.Transport, n.Paths[1] = "tcp", Path{Transport: "verbs", Reason: "plaintext", Detail: "READs are plain text"}
			},
			want: []want{
				{level: Problem, area: "node 2", message: "plain text", advice: "TLS"},
			},
		},
		"served only gRPC": {
			change: func(_ *Cluster, n *Node) {
				n.Transport, n.Reason = "grpc", "nothing served"
				for i := range 3 {
					n.Paths[i] = Path{Transport: n.Paths[i].Transport, Reason: "not_served"}
				}
			},
			want: []want{
				{level: Notice, area: "node 2", message: "gRPC", advice: "--transports"},
			},
		},
		"two-sided namespace": {
			change: func(_ *Cluster, n *Node) {
				n.Transport = "grpc"
				for i := range 3 {
					n.Paths[i] = Path{Transport: n.Paths[i].Transport, Reason: "two_sided"}
				}
			},
		},
		"tcp, RDMA required": {
			req: Requirements{RequireRDMA: true},
			change: func(_ *Cluster, n *Node) {
				n.Transport, n.Paths[1] = "tcp", Path{Transport: "verbs", Reason: "not_served"}
			},
			want: []want{
				{level: Problem, area: "node 2", message: "tcp", advice: "--transports"},
			},
		},
		"slower than the fallback": {
			change: func(_ *Cluster, n *Node) { n.Paths[1].P50 = 90_000 },
			want: []want{
				{level: Notice, area: "node 2", message: "verbs is 90µs, but tcp is faster at 40µs", advice: "--transport tcp"},
			},
		},
		"slightly slower than the fallback": {change: func(_ *Cluster, n *Node) { n.Paths[1].P50 = 50_000 }},
		"token in the clear": {change: func(c *Cluster, _ *Node) {
			c.Token = true
		}, want: []want{
			{level: Problem, area: "cluster", message: "token", advice: "TLS"},
		}},
		"token under TLS": {change: func(c *Cluster, _ *Node) { c.Token, c.TLS = true, true }},
		"token in the clear, this host": {change: func(c *Cluster, n *Node) {
			c.Token = true
			n.Address = "127.0.0.1:7400"
		}},
	} {
		t.Run(name, func(t *testing.T) {
			base := c.base
			if base == nil {
				base = roce
			}
			h, v := base()
			cluster := &Cluster{Nodes: []Node{good()}}
			n := &cluster.Nodes[0]
			c.change(cluster, n)
			mustFind(t, c.want, diagnose(&Report{Host: h, RDMA: v, Cluster: cluster}, c.req))
		})
	}
}

func TestProblemsComeFirst(t *testing.T) {
	h, v := roce()
	v.Devices[0].NUMANode = 1
	c := &Cluster{Error: "refused", Nodes: []Node{}}
	r := Report{Host: h, RDMA: v, Cluster: c}
	r.evaluate(Requirements{})
	require.False(t, r.Healthy)
	require.Equal(t, []Level{Problem, Notice}, []Level{r.Findings[0].Level, r.Findings[1].Level})
	require.Equal(t, "1 problem, 1 notice", r.Summary())
	c.Error = ""
	r.evaluate(Requirements{})
	require.True(t, r.Healthy)
	require.Equal(t, "no problems, 1 notice", r.Summary())
}

func TestRequireRDMAWithANodeOnThisHost(t *testing.T) {
	h, v := roce()
	paths := []Path{{Transport: "shm", Usable: true, Reason: "none"}, {Transport: "verbs", Usable: true, Reason: "none"}}
	node := Node{ID: 1, SameHost: true, Transport: "shm", Paths: paths}
	r := &Report{Host: h, RDMA: v, Cluster: &Cluster{Nodes: []Node{node}}}
	require.Empty(t, diagnose(r, Requirements{RequireRDMA: true}))

	node.Paths[1] = Path{Transport: "verbs", Reason: "not_served"}
	require.Len(t, diagnose(r, Requirements{RequireRDMA: true}), 1)
}
