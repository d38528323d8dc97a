package chunks

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/failover"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// inlineTransport is the transport label, in metrics, of data that has arrived over gRPC.
const inlineTransport = "grpc"

// A Read is a request for the data of some chunks, which add up to at most layout.MaxFetchBytes.
type Read struct {
	Namespace *kvdv1.NamespaceInfo
	Chunks    []*Chunk
	// ReadAhead means that no caller is waiting for the chunks yet. Revision is the ID of the
	// revision that the client has opened, if any.
	ReadAhead bool
	Revision  string
	// Use receives each chunk that arrives, after it has been verified, and takes over the buffer,
	// which is from protoalias.Buffers. Calls may be concurrent, and must not wait for other reads.
	Use func(c *Chunk, data *[]byte)
}

// FromOwners reads the chunks whose Used field is false from their owners, which load them from the
// origin if necessary. If an owner fails, the next node in the chunk's rendezvous hashing order
// takes its place. When the choice falls on this node, the chunk is left with neither Used nor Err
// set, and the caller must load it itself.
func (r *Reader) FromOwners(ctx context.Context, read Read) {
	pending := slices.DeleteFunc(slices.Clone(read.Chunks), func(c *Chunk) bool { return c.Used })
	if read.Namespace.GetEvict() {
		r.fromRecordedOwners(ctx, read, pending)
		return
	}
	// The error can be ignored, because CallOwners also stores it in the Err field of each chunk
	// that could not be read.
	_ = r.CallOwners(ctx, read.Namespace.GetId(), pending, func(node uint64, owned []*Chunk) {
		if node != r.cfg.NodeID {
			r.fetch(ctx, node, kvdv1.FetchRequest_MODE_READ, read, owned)
		}
	})
}

// fromRecordedOwners is FromOwners for evictable chunks. No other node can take the place of their owners, so
// whatever one attempt does not get is left to the caller.
func (r *Reader) fromRecordedOwners(ctx context.Context, read Read, pending []*Chunk) {
	for _, c := range pending {
		c.Node = Node{ID: c.Receipt.Owner}
	}
	byNode(pending, func(node uint64, batch []*Chunk) {
		isPeer := node != r.cfg.NodeID && r.cfg.Members.Node(node) != nil
		if isPeer && r.cfg.Health.Of(node).State() != nodehealth.Failed {
			r.fetch(ctx, node, kvdv1.FetchRequest_MODE_READ_CACHED, read, batch)
		}
	})
	for _, c := range pending {
		c.Err = nil
	}
}

// HasPreviousOwners reports whether this node joined the cluster after a namespace was created.
// Only then can other nodes have cached the chunks that are now assigned to it.
func (r *Reader) HasPreviousOwners(ns *kvdv1.NamespaceInfo) bool {
	return r.joinedLater(r.cfg.NodeID, ns)
}

func (r *Reader) joinedLater(node uint64, ns *kvdv1.NamespaceInfo) bool {
	joined := r.cfg.Members.Node(node).GetJoinedUnixMs()
	return joined != 0 && joined >= ns.GetCreatedUnixMs()
}

// FromPreviousOwners reads chunks from the nodes that owned them before this node joined, if those
// still have them. It never waits for the origin, and asks no node twice for a chunk.
//
// Node IDs grow in the order in which nodes join, so a chunk's previous owner is the node that
// rendezvous hashing picks among those with a lower ID. If that node lacks the chunk and also
// joined after the namespace was created, its own previous owner is asked next.
func (r *Reader) FromPreviousOwners(ctx context.Context, read Read) {
	pending := slices.Clone(read.Chunks)
	for _, c := range pending {
		c.Node = Node{ID: r.cfg.NodeID}
	}
	for len(pending) > 0 && ctx.Err() == nil {
		nodes := r.Nodes()
		pending = slices.DeleteFunc(pending, func(c *Chunk) bool {
			if c.Used || !r.joinedLater(c.Node.ID, read.Namespace) {
				return true
			}
			c.Node = previousOwner(nodes, c.Node.ID, r.placement(read.Namespace.GetId(), c.Object.Key, c.Index))
			return c.Node.ID == 0
		})
		byNode(pending, func(node uint64, batch []*Chunk) {
			r.fetch(ctx, node, kvdv1.FetchRequest_MODE_READ_CACHED, read, batch)
		})
	}
}

// previousOwner returns the healthy node that would cache a chunk if only the nodes that joined
// before newOwner existed, or the zero Node.
func previousOwner(nodes []Node, newOwner uint64, placement layout.KeyHash) Node {
	return failover.Best(nodes, func(n Node) float64 {
		if n.ID >= newOwner || n.Health() != nodehealth.Healthy {
			return 0
		}
		return n.score(placement)
	})
}

// fetch makes one attempt at reading some chunks from another node, and sets their outcomes. It
// reads that node's memory directly if it has a session for that. For the chunks that it cannot
// read or verify that way, it sends a second request that asks for the data over gRPC.
func (r *Reader) fetch(ctx context.Context, node uint64, mode kvdv1.FetchRequest_Mode, read Read, batch []*Chunk) {
	t := &transfer{reader: r, node: node, mode: mode, read: read}
	err := r.call(ctx, node, func(ctx context.Context, conn grpc.ClientConnInterface, progress func()) (err error) {
		t.client = kvdv1.NewCacheClient(conn)
		t.progress = progress
		unread := batch
		if s := r.sessionFor(ctx, node, read.Namespace, batch); s != nil {
			if unread, err = t.request(ctx, unread, s); err != nil || len(unread) == 0 {
				return err
			}
		}
		if unread, err = t.request(ctx, unread, nil); err == nil && len(unread) > 0 {
			r.cfg.Logger.Warn("another node has sent a chunk with a wrong checksum; check its memory", "node", node)
			return fmt.Errorf("read from node %d: a chunk has the wrong checksum", node)
		}
		return err
	})
	for _, c := range batch {
		if !c.Used && c.Err == nil {
			c.Err = err
		}
	}
}

// sessionFor returns the session over which to READ a batch, or nil if the data must come over gRPC.
// Ranges must, because the checksum that accompanies an address covers the whole chunk.
func (r *Reader) sessionFor(ctx context.Context, node uint64, ns *kvdv1.NamespaceInfo, batch []*Chunk) *session {
	if slices.ContainsFunc(batch, func(c *Chunk) bool { return c.Range != nil }) {
		return nil
	}
	return r.sessions.get(ctx, node, ns)
}

// A transfer reads chunks from one node.
type transfer struct {
	reader   *Reader
	node     uint64
	mode     kvdv1.FetchRequest_Mode
	read     Read
	client   kvdv1.CacheClient
	progress func()
}

// request sends one Fetch request and reads the chunks in its responses. If s is not nil, the node
// may answer with addresses in its memory instead of data. request returns the chunks that were
// offered but could not be read or verified.
func (t *transfer) request(ctx context.Context, batch []*Chunk, s *session) (unread []*Chunk, err error) {
	ctx, cancel := context.WithCancel(ctx)
	// Ending the stream makes the other node release the buffers that it holds for this node to
	// read.
	defer cancel()
	req := NewRequest(t.read.Namespace.GetId(), t.mode, batch)
	req.OneSided = s != nil
	req.Revision = t.read.Revision
	req.ReadAhead = t.read.ReadAhead
	stream, err := t.client.Fetch(ctx)
	if err != nil {
		return nil, err
	}
	// If Send returns io.EOF, the stream has ended, and Recv below returns the reason.
	if err := stream.Send(req); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	unanswered := slices.Clone(batch)
	for {
		resp, err := stream.Recv()
		if err != nil {
			return nil, err
		}
		t.progress()
		inline, err := receiveInline(stream, resp)
		if err != nil {
			return nil, err
		}
		answered := make([]*Chunk, len(resp.GetResults()))
		for i, result := range resp.GetResults() {
			position := int(result.GetPosition())
			if position >= len(batch) || unanswered[position] == nil || !t.valid(result) {
				return nil, t.malformed()
			}
			answered[i] = unanswered[position]
			unanswered[position] = nil
		}
		unread = append(unread, t.collect(ctx, s, answered, resp.GetResults(), inline)...)
		if !resp.GetDone() {
			continue
		}
		if slices.ContainsFunc(unanswered, func(c *Chunk) bool { return c != nil }) {
			return nil, t.malformed()
		}
		return unread, nil
	}
}

// valid reports whether a result is well-formed. It must have data or an error, unless the
// request's mode allows the node to decline the chunk.
func (t *transfer) valid(result *kvdv1.FetchResponse_Result) bool {
	hasData := result.GetDelivery() != kvdv1.FetchResponse_DELIVERY_UNSPECIFIED
	mayLack := t.mode == kvdv1.FetchRequest_MODE_READ_CACHED || t.mode == kvdv1.FetchRequest_MODE_RELAY
	return hasData || result.GetError() != nil || mayLack
}

// collect applies the results of one response to their chunks, and returns those that it could not
// read.
func (t *transfer) collect(
	ctx context.Context, s *session, answered []*Chunk, results []*kvdv1.FetchResponse_Result, inline []byte,
) (unread []*Chunk) {
	// Reserve memory for reading the chunks only now that the response has arrived, so that a
	// request that waits for a hung origin holds none. Reserve it for the whole response in one
	// step. If it were reserved chunk by chunk, concurrent requests could each hold a part of what
	// they need, and all would finish late.
	var size int64
	for i, c := range answered {
		if results[i].GetDelivery() == kvdv1.FetchResponse_DELIVERY_SLOT {
			size = min(size+int64(c.Size()), t.reader.cfg.ReadBytes)
		}
	}
	if size > 0 {
		if t.reserve(ctx, size) != nil {
			return answered
		}
		defer t.reader.readMemory.Release(size)
	}
	// The READs overlap, so that the link is not idle for a round trip after each chunk.
	var reads errgroup.Group
	reads.SetLimit(layout.RunChunks)
	for i, c := range answered {
		result := results[i]
		c.Tier = result.GetTier()
		c.Err = rpcerr.FromItem(result.GetError())
		switch result.GetDelivery() {
		case kvdv1.FetchResponse_DELIVERY_INLINE:
			n := min(c.Size(), len(inline))
			t.accept(c, result, inlineTransport, copyOf(inline[:n]))
			inline = inline[n:]
		case kvdv1.FetchResponse_DELIVERY_SLOT:
			reads.Go(func() error {
				t.readSlot(ctx, s, c, result)
				return nil
			})
		}
	}
	_ = reads.Wait()
	for i, c := range answered {
		if !c.Used && results[i].GetDelivery() != kvdv1.FetchResponse_DELIVERY_UNSPECIFIED {
			unread = append(unread, c)
		}
	}
	return unread
}

// reserve waits until size more bytes may be read from other nodes' memory. It reports progress
// meanwhile, because this wait is not the other node's fault and must not cancel the call as
// stalled.
func (t *transfer) reserve(ctx context.Context, size int64) error {
	if t.reader.readMemory.TryAcquire(size) {
		return nil
	}
	waiting, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		for syncutil.Sleep(waiting, maxStall/2) {
			t.progress()
		}
	}()
	defer t.progress()
	return t.reader.readMemory.Acquire(ctx, size)
}

func (t *transfer) malformed() error {
	return fmt.Errorf("node %d has sent a malformed response", t.node)
}

// receiveInline returns the chunk data that follows a response on the gRPC stream, if any.
func receiveInline(stream kvdv1.Cache_FetchClient, resp *kvdv1.FetchResponse) ([]byte, error) {
	isInline := func(result *kvdv1.FetchResponse_Result) bool {
		return result.GetDelivery() == kvdv1.FetchResponse_DELIVERY_INLINE
	}
	if !slices.ContainsFunc(resp.GetResults(), isInline) {
		return nil, nil
	}
	next, err := stream.Recv()
	return next.GetData(), err
}

func copyOf(data []byte) *[]byte {
	buf := protoalias.Buffers.Get(len(data))
	copy(*buf, data)
	return buf
}

// readSlot reads a chunk from the other node's memory, at the address in a result, and passes it on
// if it is intact. If s is nil or the read fails, the chunk is not marked as Used.
func (t *transfer) readSlot(ctx context.Context, s *session, c *Chunk, result *kvdv1.FetchResponse_Result) {
	if s == nil || ctx.Err() != nil {
		return
	}
	data := protoalias.Buffers.Get(c.Size())
	read := rdma.Read{Region: rdma.RegionID(result.GetRegion()), Offset: result.GetOffset(), Dst: *data}
	if err := s.read(ctx, read); err != nil {
		protoalias.Buffers.Put(data)
		return
	}
	t.accept(c, result, s.transport, data)
}

// accept passes a chunk's data to Read.Use if it has the right size and checksum. It takes over the
// buffer.
func (t *transfer) accept(c *Chunk, result *kvdv1.FetchResponse_Result, transport string, data *[]byte) {
	t.progress()
	t.reader.bytes.WithLabelValues(t.read.Namespace.GetName(), transport).Add(float64(len(*data)))
	if len(*data) != c.Size() || layout.ValueSum(*data) != result.GetChecksum() {
		protoalias.Buffers.Put(data)
		return
	}
	c.Used = true
	t.read.Use(c, data)
}
