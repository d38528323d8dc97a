package clienttest

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"net"
	"slices"
	"sync"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/writetest"
)

// Cluster simulates kvd nodes with real gRPC servers and real memory layouts. The test controls
// leadership, and writes reach all unpartitioned nodes immediately.
type Cluster struct {
	T      testing.TB
	layout uint32 // memory layout version
	// Sockets selects real TCP instead of the in-memory network.
	Sockets bool
	// id is the cluster ID. The default is "fake".
	id string
	// If the held channel is set, Status RPCs block until it is closed.
	Held   chan struct{}
	Seed   uint64
	Shards uint32
	Nodes  []*Node // nodes[i] has ID i+1

	Mu         sync.Mutex // guards the fields below and all node state
	Leader     map[uint32]uint64
	Term       map[uint32]uint64
	Index      map[uint32]uint64
	Data       map[string]Value
	Voters     []uint64
	Outgoing   []uint64
	Immutable  bool
	twoSided   bool
	Transports []string
	writers    map[uint64]map[uint64]*kvdv1.WriteResponse
	// OnPut intercepts puts. If it returns (nil, nil), the put is applied normally.
	OnPut    func(n *Node, req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error)
	AfterPut func(n *Node, req *kvdv1.PutRequest) error
	OnStream func(n *Node, stream *writetest.Server) error // replaces ServeWrites
	Streams  int                                           // write streams opened
	Fallback string                                        // fallback reason of the last Get
	Routes   int                                           // Routes calls received
	Lists    int                                           // List calls received
	Version  uint64                                        // version of the member list
	Removed  map[uint64]bool

	Gets, Batches int // Get and GetMany calls received
	BatchLimit    int // if positive, the number of a shard's keys that GetMany answers

	// listeners holds each node's topology subscriptions.
	listeners map[*Node][]chan *kvdv1.Topology
}

type Value struct {
	Value   []byte
	Version uint64
	Expiry  int64
}

// Node is one member of a Cluster.
type Node struct {
	kvdv1.UnimplementedAccessServer
	kvdv1.UnimplementedKVServer
	kvdv1.UnimplementedClusterServer

	Cluster     *Cluster
	ID          uint64
	Boot        uint64
	control     []byte
	Region      []byte
	Next        uint64 // offset of the first free byte in the data region
	Tables      map[uint32]*Table
	Partitioned bool             // writes and elections do not reach the node
	Hung        bool             // Get, Fetch, Routes and health checks block
	Busy        bool             // Fetch applies backpressure
	Refuse      int              // number of handshakes to reject
	Refusal     map[string]error // handshake errors by transport
	GRPCOnly    bool             // serves no one-sided transport
	Hidden      bool             // describes its data region only to a read that needs it, as if newly added
	Addr        string
	NoPush      bool // sends no topology updates
	NoSessions  bool // rejects new sessions
	server      *grpc.Server
	Real        *realMemory // nil if the node is read through Net
	stop        chan struct{}
}

type Table struct {
	T        layout.Table
	overflow uint32 // overflow buckets used
}

const (
	Buckets         = 16
	fakeOverflow    = 16
	FakeRegionBytes = 8 << 20
)

// Options configures a Cluster.
type Options struct {
	Nodes, Shards int
	Immutable     bool
	TwoSided      bool
	ID            string // cluster ID
	// Layout overrides the memory layout version.
	Layout uint32
	// targets, if set, gives each node a real arena served by these providers.
	Targets func(n *Node) []rdma.Provider
	// Server holds extra gRPC options, such as TLS credentials.
	Server []grpc.ServerOption
}

// NewCluster starts a cluster, by default with three nodes and one shard, and stops it when the
// test ends.
func NewCluster(t testing.TB, o Options) *Cluster {
	o.Nodes = cmp.Or(o.Nodes, 3)
	o.Shards = cmp.Or(o.Shards, 1)
	o.Layout = cmp.Or(o.Layout, layout.Version)
	c := &Cluster{
		T:          t,
		layout:     o.Layout,
		id:         o.ID,
		Seed:       0x5eed,
		Transports: []string{"fake", "other"},
		Shards:     uint32(o.Shards),
		Immutable:  o.Immutable,
		twoSided:   o.TwoSided,
		Leader:     map[uint32]uint64{},
		Term:       map[uint32]uint64{},
		Index:      map[uint32]uint64{},
		Data:       map[string]Value{},
		writers:    map[uint64]map[uint64]*kvdv1.WriteResponse{},
		Removed:    map[uint64]bool{},
		listeners:  map[*Node][]chan *kvdv1.Topology{},
	}
	_, benchmark := t.(*testing.B)
	c.Sockets = benchmark || o.Targets != nil
	for i := range o.Nodes {
		c.Nodes = append(c.Nodes, &Node{
			Cluster: c,
			ID:      uint64(i + 1),
			Boot:    uint64(100 * (i + 1)),
			stop:    make(chan struct{}),
		})
		if i < 3 {
			c.Voters = append(c.Voters, uint64(i+1))
		}
	}
	for _, n := range c.Nodes {
		if o.Targets != nil {
			n.Real = newRealMemory(t, n, o.Targets(n))
			continue
		}
		n.control = words(int(c.Shards+1) * layout.RecordSize)
		n.Region = words(FakeRegionBytes)
		n.Next = 64
		n.Tables = map[uint32]*Table{}
	}
	for s := uint32(1); s <= c.Shards; s++ {
		c.Index[s] = 10
		for _, n := range c.Nodes {
			if n.Real != nil {
				continue
			}
			n.WriteRecord(s,
				layout.Record{Term: 5, ConfigID: 1, Applied: 10, LayoutGen: 1, Shard: uint64(s), Replica: n.ID, BootID: n.Boot})
			n.MakeTable(s)
		}
		c.Elect(s, uint64((s-1)%uint32(min(o.Nodes, 3)))+1, 5)
	}
	for _, n := range c.Nodes {
		n.listen(t, o.Server...)
	}
	return c
}

func (c *Cluster) ClusterID() string { return cmp.Or(c.id, "fake") }

// words allocates n bytes at an address that is a multiple of 8.
func words(n int) []byte {
	w := make([]uint64, (n+7)/8)
	return unsafe.Slice((*byte)(unsafe.Pointer(&w[0])), n)
}

func (n *Node) listen(t testing.TB, opts ...grpc.ServerOption) {
	listen := Network.Listen
	if n.Cluster.Sockets {
		listen = net.Listen
	}
	l, err := listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	n.Addr = l.Addr().String()
	// Handlers must finish before the node's memory is freed.
	n.server = grpc.NewServer(append(opts, grpc.WaitForHandlers(true))...)
	kvdv1.RegisterAccessServer(n.server, n)
	kvdv1.RegisterKVServer(n.server, n)
	kvdv1.RegisterClusterServer(n.server, n)
	kvdv1.RegisterCacheServer(n.server, cacheServer{node: n})
	healthpb.RegisterHealthServer(n.server, healthServer{node: n})
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = n.server.Serve(l) // returns when the server is stopped
	}()
	t.Cleanup(func() {
		n.Kill()
		<-served
	})
}

// Kill simulates a crash by stopping gRPC and breaking one-sided connections.
func (n *Node) Kill() {
	n.Cluster.Mu.Lock()
	select {
	case <-n.stop:
	default:
		close(n.stop)
	}
	n.Cluster.Mu.Unlock()
	n.server.Stop()
}

func (n *Node) Dead() bool {
	select {
	case <-n.stop:
		return true
	default:
		return false
	}
}

// Elect makes the given node the leader of shard s in the given term. Partitioned nodes keep their
// old state.
func (c *Cluster) Elect(s uint32, id, term uint64) {
	c.Leader[s], c.Term[s] = id, term
	for _, n := range c.Nodes {
		if n.Partitioned || n.Dead() {
			continue
		}
		rec := n.ReadRecord(s)
		rec.Term, rec.ServedTerm = term, 0
		if n.ID == id {
			rec.ServedTerm = term
		}
		n.WriteRecord(s, rec)
	}
}

func (n *Node) ReadRecord(s uint32) layout.Record {
	if n.Real != nil {
		return n.Real.records[s].Load()
	}
	rec, _ := layout.DecodeRecord(n.control[int(s)*layout.RecordSize:])
	return rec
}

func (n *Node) WriteRecord(s uint32, rec layout.Record) {
	if n.Real != nil {
		n.Real.writeRecord(s, rec)
		return
	}
	copy(n.control[int(s)*layout.RecordSize:], layout.AppendRecord(nil, rec))
}

// Change edits a node's control record for a shard under the lock.
func (c *Cluster) Change(id uint64, s uint32, f func(r *layout.Record)) {
	c.Mu.Lock()
	defer c.Mu.Unlock()
	n := c.Nodes[id-1]
	rec := n.ReadRecord(s)
	f(&rec)
	n.WriteRecord(s, rec)
}

func (n *Node) Alloc(size int) layout.Place {
	at := layout.Place{Region: 1, Offset: n.Next}
	n.Next += uint64(size+63) / 64 * 64
	if n.Next > uint64(len(n.Region)) {
		panic("fake region is full")
	}
	return at
}

// MakeTable gives the shard an empty index.
func (n *Node) MakeTable(s uint32) {
	t := layout.Table{ID: n.ID<<32 | uint64(s)<<8 | n.ReadRecord(s).LayoutGen, Buckets: Buckets, Overflow: fakeOverflow}
	t.Place = n.Alloc(int(t.Size()))
	n.Tables[s] = &Table{T: t}
	for i := range t.Buckets + t.Overflow {
		n.WriteBucket(t, i, layout.Bucket{})
	}
}

func (n *Node) Bucket(t layout.Table, number uint32) layout.Bucket {
	return layout.DecodeBucket(n.Region[t.Offset(number):], t.ID, number)
}

func (n *Node) WriteBucket(t layout.Table, number uint32, b layout.Bucket) {
	line := n.Region[t.Offset(number):][:layout.BucketSize]
	binary.LittleEndian.PutUint64(line, layout.BucketHeader(t.ID, number, b.Flags, b.Chain, &b.Slots))
	for i, s := range b.Slots {
		binary.LittleEndian.PutUint64(line[8+8*i:], uint64(s))
	}
}

// Find returns the bucket and slot that hold key.
func (n *Node) Find(s uint32, h layout.KeyHash, key string) (number uint32, slot int, ok bool) {
	t := n.Tables[s].T
	for number, more := h.HomeBucket(t.Buckets), true; more; {
		b := n.Bucket(t, number)
		for i, e := range b.Slots {
			if e != 0 && n.keyAt(e.Place()) == key {
				return number, i, true
			}
		}
		number, more = t.Next(b.Chain)
	}
	return 0, 0, false
}

func (n *Node) keyAt(at layout.Place) string {
	b := n.Region[at.Offset:]
	h, _ := layout.PeekHeader(b)
	return string(b[layout.HeaderSize:][:h.KeyLen])
}

func (n *Node) SetState(at layout.Place, st layout.State) {
	b := n.Region[at.Offset:]
	binary.LittleEndian.PutUint64(b, layout.WithState(binary.LittleEndian.Uint64(b), st))
}

// Publish makes a value visible to one-sided reads.
func (n *Node) Publish(s uint32, key string, v Value) *kvdv1.Location {
	if n.Real != nil {
		return n.Real.publish(s, key, v)
	}
	h := layout.HashKey(n.Cluster.Seed, []byte(key))
	size := layout.ObjectSize(len(key), len(v.Value))
	class := layout.ClassFor(layout.StoredSize(len(key), len(v.Value)))
	at := n.Alloc(layout.ClassSize(class))
	var flags uint8
	if n.Cluster.Immutable {
		flags = layout.FlagImmutable
	}
	if _, err := layout.DecodeManifest(v.Value); err == nil {
		flags |= layout.FlagManifest
	}
	layout.EncodeObject(n.Region[at.Offset:], n.Cluster.Seed, at, layout.Object{
		Flags:   flags,
		Version: v.Version,
		Expiry:  v.Expiry,
		Key:     []byte(key),
		Value:   v.Value,
	})
	entry := layout.MakeSlot(h.Fingerprint(), class, at)
	t := n.Tables[s]
	if number, i, ok := n.Find(s, h, key); ok {
		b := n.Bucket(t.T, number)
		n.SetState(b.Slots[i].Place(), layout.StateSuperseded)
		b.Slots[i] = entry
		n.WriteBucket(t.T, number, b)
	} else {
		n.insert(t, h.HomeBucket(t.T.Buckets), entry)
	}
	n.SetState(at, layout.StateLive)
	rec := n.ReadRecord(s)
	rec.Applied = v.Version
	n.WriteRecord(s, rec)
	return &kvdv1.Location{
		BootId:    n.Boot,
		LayoutGen: rec.LayoutGen,
		Region:    at.Region,
		Offset:    at.Offset,
		Length:    uint32(size),
	}
}

func (n *Node) insert(t *Table, number uint32, entry layout.Slot) {
	for {
		b := n.Bucket(t.T, number)
		if i := slices.Index(b.Slots[:], 0); i >= 0 {
			b.Slots[i] = entry
			n.WriteBucket(t.T, number, b)
			return
		}
		next, more := t.T.Next(b.Chain)
		if !more {
			t.overflow++
			b.Chain = t.overflow
			n.WriteBucket(t.T, number, b)
			next, _ = t.T.Next(b.Chain)
		}
		number = next
	}
}

func (n *Node) Unpublish(s uint32, key string, version uint64) {
	if n.Real != nil {
		n.Real.unpublish(s, key, version)
		return
	}
	h := layout.HashKey(n.Cluster.Seed, []byte(key))
	if number, i, ok := n.Find(s, h, key); ok {
		t := n.Tables[s].T
		b := n.Bucket(t, number)
		n.SetState(b.Slots[i].Place(), layout.StateDeleted)
		b.Slots[i] = 0
		n.WriteBucket(t, number, b)
	}
	rec := n.ReadRecord(s)
	rec.Applied = version
	n.WriteRecord(s, rec)
}

func (c *Cluster) shardOf(key string) uint32 {
	return layout.HashKey(c.Seed, []byte(key)).Shard(c.Shards)
}

// Put stores a value directly in the fake cluster, simulating a write by another client.
func (c *Cluster) Put(key, value string) uint64 {
	c.Mu.Lock()
	defer c.Mu.Unlock()
	v, _ := c.PutLocked(key, []byte(value), 0)
	return v.Version
}

func (c *Cluster) PutLocked(key string, value []byte, expiry int64) (Value, *kvdv1.Location) {
	s := c.shardOf(key)
	c.Index[s]++
	v := Value{Value: bytes.Clone(value), Version: c.Index[s], Expiry: expiry}
	c.Data[key] = v
	var at *kvdv1.Location
	for _, n := range c.Nodes {
		if n.Partitioned || n.Dead() {
			continue
		}
		l := n.Publish(s, key, v)
		if n.ID == c.Leader[s] {
			at = l
		}
	}
	return v, at
}

func (c *Cluster) Del(key string) {
	c.Mu.Lock()
	defer c.Mu.Unlock()
	c.deleteLocked(key)
}

func (c *Cluster) deleteLocked(key string) uint64 {
	s := c.shardOf(key)
	c.Index[s]++
	delete(c.Data, key)
	for _, n := range c.Nodes {
		if !n.Partitioned && !n.Dead() {
			n.Unpublish(s, key, c.Index[s])
		}
	}
	return c.Index[s]
}

func FailWith(code codes.Code, d *kvdv1.ErrorDetail) error {
	st, err := status.New(code, d.GetReason().String()).WithDetails(d)
	if err != nil {
		panic(err)
	}
	return st.Err()
}
