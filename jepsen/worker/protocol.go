package worker

import (
	"io"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/jepsen/history"
)

// Config configures a worker. It is the first message that the parent sends.
type Config struct {
	Name        string
	Endpoints   []string
	CAFile      string
	RootToken   string // for administration; the clients get a token with fewer rights
	Clients     []ClientConfig
	Origin      Origin // if set, each client also connects to a cache namespace
	OriginURL   string // what the cache namespace caches
	WriteBack   bool   // likewise, for a writable one
	Pieces      bool   // the writable namespace has the keys of all workloads
	Evict       bool   // a namespace that evicts has them
	CallTimeout time.Duration
	DialTimeout time.Duration // for the first connection of each client
	// TransferTimeout limits the wait for a leadership transfer.
	TransferTimeout time.Duration
	// ConnectTimeout and HedgeMin configure the clients.
	ConnectTimeout, HedgeMin time.Duration
}

// ProbePrefix starts the keys with which the harness checks progress. They are not in the history.
const ProbePrefix = "probe/"

// ClientConfig configures one SDK client.
type ClientConfig struct {
	Name      string
	Transport string
}

// serviceName is the name under which a worker serves its methods with package rpc.
const serviceName = "Worker"

// pipes is a connection over a worker's standard input and output. Close ends the sending side.
type pipes struct {
	io.Reader
	io.WriteCloser
}

// Request is a message to a worker. It selects exactly one action.
type Request struct {
	Op        *history.Op
	Client    int
	Status    bool
	Stats     bool
	Transfer  *Transfer
	Fill      *Fill
	DeleteAll bool
	Members   bool
	Drain     *Drain
	Moving    bool
	Health    bool
	Reconnect bool
	Read      []uint32
}

// Member describes a node as reported by the meta group leader.
type Member struct {
	Node     uint64
	Address  string
	State    string // joining, active, draining, decommissioning or removed
	Replicas int    // includes replicas being added or removed
}

// Drain is a request to move all replicas off a node.
type Drain struct {
	Node         uint64
	Undo         bool // cancel the drain and reactivate the node
	Decommission bool // also remove the node from the cluster
}

// Transfer moves a shard's leadership.
type Transfer struct {
	Shard uint32
	To    uint64
}

// Fill is a request to write filler keys to one shard, to grow its log or memory use. These writes
// are not recorded in the history.
type Fill struct {
	Shard       uint32
	Bytes       int64
	Prefix      string
	Size        int // value size in bytes
	Concurrency int // default 4
	// IdleTimeout, if nonzero, aborts the fill when no write is acknowledged for this long.
	IdleTimeout time.Duration
}

// Replica is a node's view of its replica of a shard.
type Replica struct {
	Node       uint64
	Shard      uint32
	Leader     uint64
	Voters     []uint64
	ServedTerm uint64
	Applied    uint64
	First      uint64 // index of the log's first entry
	Keys       uint64 // including chunks
}

// Status combines the status of all reachable nodes.
type Status struct {
	Replicas   []Replica
	Reachable  []uint64          // node IDs
	Evictions  map[uint64]uint64 // number of arena evictions, by node ID
	IndexBytes map[uint64]uint64 // size of the arena's hash index, by node ID
}

// Stats holds the combined counters of a worker's clients.
type Stats struct {
	Gets   map[string]uint64 // completed gets by transport
	Counts map[string]uint64
}

// Response is a message from a worker.
type Response struct {
	Op      *history.Op
	Status  *Status
	Stats   *Stats
	Count   int
	Members []Member
	Reasons []health.Reason
	Gets    map[string]uint64
	Err     string
}

// Now returns the host's monotonic clock in nanoseconds. It is comparable across processes.
func Now() int64 {
	var ts unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &ts); err != nil {
		panic("worker: failed to read CLOCK_MONOTONIC") // bug: Linux always provides it
	}
	return ts.Nano()
}
