package doctor

import (
	"fmt"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/rdma"
)

func TestNeighborTable(t *testing.T) {
	for name, c := range map[string]struct {
		cards, hosts int
		limit        string
		level        Level
	}{
		"one card":            {cards: 1, hosts: 115, limit: "1024"},
		"eight cards":         {cards: 8, hosts: 3, limit: "1024", level: Notice},
		"a large cluster":     {cards: 8, hosts: 115, limit: "1024", level: Problem},
		"a raised limit":      {cards: 8, hosts: 115, limit: "8192"},
		"a network namespace": {cards: 8, hosts: 115},
	} {
		t.Run(name, func(t *testing.T) {
			h, v := roce()
			root := files(map[string]string{"proc/sys/net/ipv4/neigh/default/gc_thresh3": c.limit})
			h.NeighborLimits = fakeHostView(root).collect().NeighborLimits
			v.Devices = slices.Repeat(v.Devices, c.cards)
			cluster := &Cluster{}
			for i := range c.hosts {
				cluster.Nodes = append(cluster.Nodes, Node{Address: fmt.Sprintf("host%d:7400", i)})
			}
			var wanted []want
			if c.level != "" {
				wanted = []want{{level: c.level, area: "neighbors", message: "113 hosts", advice: "gc_thresh3"}}
			}
			mustFind(t, wanted, diagnose(&Report{Host: h, RDMA: v, Cluster: cluster}, Requirements{}))
		})
	}
}

func TestTrafficClass(t *testing.T) {
	nccl := map[string]string{"etc/nccl.conf": "NCCL_DEBUG=WARN\nNCCL_IB_TC=106\n"}
	kernel := map[string]string{"sys/kernel/config/rdma_cm/mlx5_0/ports/1/default_roce_tos": "106\n"}
	for name, c := range map[string]struct {
		files   map[string]string
		class   int
		message string
	}{
		"the default":          {message: "traffic class 0"},
		"a chosen class":       {class: 104},
		"the same DSCP":        {files: nccl, class: 104},
		"differs from NCCL":    {files: nccl, message: "nccl.conf is 106"},
		"differs from rdma_cm": {files: kernel, class: 160, message: "default_roce_tos is 106"},
	} {
		t.Run(name, func(t *testing.T) {
			h, v := roce()
			h.TrafficClasses = fakeHostView(files(c.files)).collect().TrafficClasses
			var wanted []want
			if c.message != "" {
				wanted = []want{{level: Notice, area: "RoCE", message: c.message, advice: "--rdma-traffic-class"}}
			}
			mustFind(t, wanted, diagnose(&Report{Host: h, RDMA: v}, Requirements{TrafficClass: &c.class}))

			rails := []rdma.Rail{{Device: "mlx5_0", Port: 1, TrafficClass: c.class}}
			node := Node{Paths: []Path{{Transport: "verbs", Reason: "none", Rails: rails}}}
			mustFind(t, wanted, diagnose(&Report{Host: h, RDMA: v, Cluster: &Cluster{Nodes: []Node{node}}}, Requirements{}))
		})
	}
}
