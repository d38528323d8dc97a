package doctor

import (
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// Report holds the collected facts and findings. Its JSON encoding is the output of "kvctl -o json
// doctor" and "bench", so existing fields must keep their meaning. Users attach it to issues, so it must
// not contain their credentials, keys or values.
type Report struct {
	Version string    `json:"version"` // version of the reporting binary
	Time    time.Time `json:"time"`
	Healthy bool      `json:"healthy"` // true if no finding is a Problem
	// Findings lists problems before notices.
	Findings []Finding    `json:"findings"`
	Host     Host         `json:"host"`
	RDMA     verbs.Report `json:"rdma"`
	// Cluster is nil unless AddCluster was called.
	Cluster *Cluster `json:"cluster,omitempty"`
	// Bench and Network are nil unless AddBench was called.
	Bench   *Bench   `json:"bench,omitempty"`
	Network *Network `json:"network,omitempty"`
}

// Level is the severity of a Finding.
type Level string

const (
	// Problem means that a required feature is broken or impaired.
	Problem Level = "problem"
	// Notice is informational.
	Notice Level = "notice"
)

// Finding describes a condition and its remedy.
type Finding struct {
	Level   Level  `json:"level"`
	Area    string `json:"area"` // for example "libraries", "memory" or "node 2"
	Message string `json:"message"`
	Remedy  string `json:"remedy,omitempty"`
}

// Requirements describes what the host must support.
type Requirements struct {
	// RequireRDMA causes a missing RDMA device to be reported with severity Problem.
	RequireRDMA bool
	// ArenaBytes is the arena size of a node on this host, or 0 for a client-only host.
	ArenaBytes uint64
	// TrafficClass is the --rdma-traffic-class of that node, or nil if it is unknown.
	TrafficClass *int
}

// Host describes the local machine or container.
type Host struct {
	Name      string `json:"name"`
	Kernel    string `json:"kernel"`
	ID        string `json:"id"` // host ID; a client can use a node's shared memory only if their IDs match
	UID       int    `json:"uid"`
	Container string `json:"container,omitempty"` // detected runtime, such as kubernetes or docker

	Devices     []string     `json:"rdma_devices"` // kernel device names
	DeviceFiles []DeviceFile `json:"device_files"` // files in /dev/infiniband
	Modules     []Module     `json:"modules"`
	Adapters    []Adapter    `json:"adapters"` // PCI devices that may support RDMA
	CgroupRDMA  []string     `json:"cgroup_rdma_limits,omitempty"`
	// Cards describes the hardware behind each of Devices, by name.
	Cards map[string]Card `json:"cards,omitempty"`

	MemoryBytes uint64      `json:"memory_bytes"` // physical memory, or 0 if unknown
	PageBytes   uint64      `json:"page_bytes"`   // size of a regular page
	HugePages   []HugePages `json:"huge_pages"`
	THP         string      `json:"transparent_huge_pages"`        // always, madvise or never
	THPShared   string      `json:"transparent_huge_pages_shared"` // the mode for shared memory
	// SmallPages is true if the kernel forms no transparent huge pages in a node's regions.
	SmallPages bool        `json:"small_pages"`
	NUMA       []NUMANode  `json:"numa_nodes"`
	Interfaces []Interface `json:"interfaces"` // network interfaces that are up

	// NeighborLimits holds gc_thresh3 for "ipv4" and "ipv6". Only the host's own network namespace shows it.
	NeighborLimits map[string]int `json:"neighbor_limits,omitempty"`
	// TrafficClasses lists the settings with which other programs choose RoCE's traffic class.
	TrafficClasses []TrafficClass `json:"traffic_classes,omitempty"`
}

// Card identifies the kind of an RDMA device, but not the individual device. Unknown fields are empty.
type Card struct {
	Model  string `json:"model,omitempty"`  // such as "MT4129 MT_0000000838 15b3:1021": chip, board and PCI ID
	Driver string `json:"driver,omitempty"` // with its version, unless it is part of the kernel
}

// TrafficClass is a setting of RoCE's traffic class.
type TrafficClass struct {
	Setting string `json:"setting"` // an environment variable or a file
	Value   int    `json:"value"`
}

// DeviceFile describes an RDMA character device.
type DeviceFile struct {
	Path    string `json:"path"`
	Mode    string `json:"mode"`
	Problem string `json:"problem,omitempty"` // why this process cannot use the device file
}

// Module is a kernel module that RDMA may need.
type Module struct {
	Name   string `json:"name"`
	Loaded bool   `json:"loaded"` // also true if built into the kernel
}

// Adapter is a PCI device that probably supports RDMA.
type Adapter struct {
	Address string `json:"address"`
	Vendor  string `json:"vendor"` // PCI vendor ID in hexadecimal
	Driver  string `json:"driver,omitempty"`
	Device  string `json:"rdma_device,omitempty"` // name of the adapter's RDMA device
}

// HugePages describes the pool of huge pages of one size.
type HugePages struct {
	Bytes uint64 `json:"page_bytes"`
	Total uint64 `json:"total"`
	Free  uint64 `json:"free"`
}

// NUMANode describes a NUMA node of the host.
type NUMANode struct {
	ID   int    `json:"id"`
	CPUs string `json:"cpus"`
	// Allowed is true if this process may run on any of the node's CPUs.
	Allowed bool `json:"allowed"`
}

// Interface is a network interface.
type Interface struct {
	Name string `json:"name"`
	MTU  int    `json:"mtu"`
}

// Cluster holds the results of probing a cluster.
type Cluster struct {
	Endpoints     []string `json:"endpoints"`
	Namespace     string   `json:"namespace"`
	TLS           bool     `json:"tls"`   // whether gRPC and the tcp transport use TLS
	Token         bool     `json:"token"` // whether a token is sent
	Error         string   `json:"error,omitempty"`
	Denied        bool     `json:"denied,omitempty"` // whether Error is an authentication or permission error
	Nodes         []Node   `json:"nodes"`
	ReadsMeasured int      `json:"reads_measured"` // READs requested per one-sided transport

	lacksGrant bool // whether the token is valid, but not for the namespace
}

// Node holds the probe results for one node.
type Node = core.NodeProbe

// Path is the result of probing one transport to a node.
type Path = core.ProbeResult

// evaluate recomputes Findings and Healthy from the collected facts.
func (r *Report) evaluate(req Requirements) {
	r.Findings = orEmpty(diagnose(r, req))
	r.Healthy = !slices.ContainsFunc(r.Findings, func(f Finding) bool { return f.Level == Problem })
}
