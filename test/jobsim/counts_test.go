package jobsim

import (
	"context"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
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
		h.cfg.RPCStats = m.rpcs[h.name]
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
		c[serverKeys] = int(h.node.Load().Store.Engine.Metrics().KeysRead)
		c[logEntries] = h.node.Load().LogEntries()
	}
	return c
}

// TestWriterCostsACachedEpochNothing counts an epoch's requests before and after its team has begun to write.
func TestWriterCostsACachedEpochNothing(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const samples, batchSize = 64, 8
		ctx := t.Context()
		bucket := &s3test.Memory{}
		var items []kvd.Item
		for i := range samples {
			items = append(items, kvd.Item{Key: fmt.Append(nil, "train/", i)})
			bucket.Put(fmt.Sprint("data/train/", i), []byte("sample"))
		}
		var fetches atomic.Int64
		store := bucket.Store("lab", func(_ context.Context, r s3test.Request, serve func() error) error {
			if strings.HasPrefix(r.Key, "data/train/") && r.Key != "data/train/" { // an object, and not the listing
				fetches.Add(1)
			}
			return serve()
		})
		rpcs := &rpcCounter{counts: counts{}}
		cfg := servertest.StartWithStore(t, 1, store, func(cfg *server.Config) { cfg.RPCStats = rpcs })
		open := func(dir string, writable bool) *core.Client {
			cfg.Namespace, cfg.Writable = store.URL+dir, writable
			c, err := core.Dial(ctx, cfg)
			require.NoError(t, err)
			t.Cleanup(func() { require.NoError(t, c.Close()) })
			return c
		}
		// The clock stands still during a cached epoch, so no periodic request is counted.
		requests := func() int {
			synctest.Wait()
			rpcs.mu.Lock()
			defer rpcs.mu.Unlock()
			return rpcs.requests
		}
		reader := open("data", false)
		epoch := func() int {
			before := requests()
			for _, err := range reader.List(ctx, []byte("train/"), core.KeysOnly()) {
				require.NoError(t, err)
			}
			for batch := range slices.Chunk(items, batchSize) {
				for _, result := range reader.GetMany(ctx, batch, nil) {
					require.NoError(t, result.Err)
				}
			}
			return requests() - before
		}
		epoch()
		alone := epoch()
		require.Positive(t, alone)

		for _, w := range []struct{ dir, key string }{{"runs", "model"}, {"data/runs", "model"}, {"data", "out/model"}} {
			_, err := open(w.dir, true).Put(ctx, []byte(w.key), []byte("weights"))
			require.NoError(t, err)
			fetched := fetches.Load()
			require.LessOrEqual(t, epoch(), alone, "beside a writer of %s", w.dir)
			require.Equal(t, fetched, fetches.Load(), "beside a writer of %s", w.dir)
		}
	})
}
