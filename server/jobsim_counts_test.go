package server_test

import (
	"context"
	"maps"
	"path"
	"slices"
	"sync"

	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// counts holds amounts of work, by name.
type counts map[string]int

// The names of the totals. Bytes exclude member lists, which are counted by number: every host must
// learn of every other, so a list's size has to grow with the job. Each RPC method also has counts
// of its own, so that a small cost which grows quickly cannot hide behind a large one.
//
// Cached chunks count only as bytes of Fetch, and not as those of a server. Every host reads the
// listing from the owner of its chunk, and chance decides whether that is a server.
const (
	readerConnections = "connections from clients"
	nodeConnections   = "connections between nodes"
	sessionMessages   = "messages about sessions"
	otherMessages     = "other messages"
	memberLists       = "member lists sent"
	logEntries        = "log entries"
	serverRequests    = "busiest server: requests"
	serverBytes       = "busiest server: bytes"
	serverKeys        = "busiest server: keys read"
)

var totals = []string{
	readerConnections, sessionMessages, nodeConnections, otherMessages, memberLists, logEntries,
	serverRequests, serverBytes, serverKeys,
}

// sessionMethods open and maintain the session on each connection from a client to a node.
var sessionMethods = []string{"OpenSession", "Routes", "ReportReads"}

// An rpcCounter counts the RPCs that a host's nodes serve. Every message between two processes
// belongs to such an RPC.
type rpcCounter struct {
	mu       sync.Mutex
	counts   counts
	requests int
	// excludedBytes is the size of the member lists and cached chunks that were sent.
	excludedBytes int
}

type methodKey struct{}

func (*rpcCounter) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*rpcCounter) HandleConn(context.Context, stats.ConnStats)                       {}

func (*rpcCounter) TagRPC(ctx context.Context, info *stats.RPCTagInfo) context.Context {
	return context.WithValue(ctx, methodKey{}, path.Base(info.FullMethodName))
}

func (c *rpcCounter) HandleRPC(ctx context.Context, event stats.RPCStats) {
	method := ctx.Value(methodKey{}).(string)
	c.mu.Lock()
	defer c.mu.Unlock()
	switch e := event.(type) {
	case *stats.InPayload:
		c.requests++
		c.addMessage(method, e.Length)
	case *stats.OutPayload:
		listBytes := memberListBytes(method, e.Payload)
		if listBytes > 0 {
			c.counts[memberLists]++
			c.counts[method+": member lists"]++
			c.excludedBytes += listBytes
		}
		if method == "Fetch" {
			c.excludedBytes += e.Length
		}
		c.addMessage(method, e.Length-listBytes)
	}
}

func (c *rpcCounter) addMessage(method string, size int) {
	if slices.Contains(sessionMethods, method) {
		c.counts[sessionMessages]++
		return
	}
	c.counts[otherMessages]++
	c.counts[method+": messages"]++
	c.counts[method+": bytes"] += size
}

// memberListBytes returns the size of the list of all nodes in a response, if it has one.
func memberListBytes(method string, response any) int {
	var members []*kvdv1.Member
	var records []*kvdv1.NodeRecord
	switch method {
	case "OpenSession":
		event := response.(*kvdv1.SessionEvent)
		members = slices.Concat(event.GetOpened().GetMembers(), event.GetTopology().GetMembers())
	case "Routes":
		members = decode(response, &kvdv1.RoutesResponse{}).GetMembers()
	case "Status":
		members = decode(response, &kvdv1.StatusResponse{}).GetMembers()
	case "GetMetadata":
		records = decode(response, &kvdv1.GetMetadataResponse{}).GetMetadata().GetNodes()
	case "Join":
		records = decode(response, &kvdv1.JoinResponse{}).GetNodes()
	case "Hello":
		records = decode(response, &kvdv1.HelloResponse{}).GetNodes()
	}
	return proto.Size(&kvdv1.Topology{Members: members}) + proto.Size(&kvdv1.Metadata{Nodes: records})
}

// decode fills m from a unary response, which a node encodes before gRPC sees it.
func decode[M proto.Message](response any, m M) M {
	if err := proto.Unmarshal(response.(mem.BufferSlice).Materialize(), m); err != nil {
		panic(err)
	}
	return m
}

// A meter counts the work of a fleet.
type meter struct {
	fleet *fleet
	rpcs  map[string]*rpcCounter // by host
	last  map[string]counts      // by host, at the previous call of take
}

// newMeter returns a meter for a fleet whose nodes have not started.
func newMeter(f *fleet) *meter {
	m := &meter{fleet: f, rpcs: map[string]*rpcCounter{}, last: map[string]counts{}}
	f.each(f.names, func(h *host) {
		m.rpcs[h.name] = &rpcCounter{counts: counts{}}
		h.cfg.ObserveRPCs(m.rpcs[h.name])
	})
	return m
}

// take returns the work that has been done since the previous call.
func (m *meter) take() counts {
	work := counts{readerConnections: int(m.fleet.clients.dialed.Swap(0))}
	m.fleet.each(m.fleet.names, func(h *host) {
		now := m.read(h)
		for name, count := range now {
			added := count - m.last[h.name][name]
			switch name {
			case logEntries, serverRequests, serverBytes, serverKeys:
				work[name] = max(work[name], added)
			default:
				work[name] += added
			}
		}
		m.last[h.name] = now
	})
	return work
}

// read returns all the work that a host has done.
func (m *meter) read(h *host) counts {
	rpcs := m.rpcs[h.name]
	rpcs.mu.Lock()
	c := maps.Clone(rpcs.counts)
	requests, excludedBytes := rpcs.requests, rpcs.excludedBytes
	rpcs.mu.Unlock()

	c[nodeConnections] = int(h.traffic.dialed.Load())
	if h.isServer {
		c[serverRequests] = requests
		c[serverBytes] = int(h.traffic.sent.Load()) - excludedBytes
		c[serverKeys] = h.node.Load().KeysRead()
		c[logEntries] = h.node.Load().LogEntries()
	}
	return c
}
