package clienttest

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/stretchr/testify/assert"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/writetest"
)

func (n *Node) OpenSession(req *kvdv1.OpenSessionRequest, stream grpc.ServerStreamingServer[kvdv1.SessionEvent]) error {
	if req.GetNamespace() != "default" {
		return FailWith(codes.NotFound, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE})
	}
	if id := req.GetClusterId(); id != "" && id != n.Cluster.ClusterID() {
		return FailWith(codes.FailedPrecondition, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_WRONG_CLUSTER})
	}
	updates := make(chan *kvdv1.Topology, 16)
	n.Cluster.Mu.Lock()
	if n.NoSessions {
		n.Cluster.Mu.Unlock()
		return status.Error(codes.Unavailable, "no sessions")
	}
	if req.GetTopology() && !n.NoPush {
		n.Cluster.listeners[n] = append(n.Cluster.listeners[n], updates)
	}
	version := n.Cluster.Version
	n.Cluster.Mu.Unlock()
	o := &kvdv1.SessionOpened{
		SessionId:      []byte("0123456789abcdef"),
		ClusterId:      n.Cluster.ClusterID(),
		NodeId:         n.ID,
		BootId:         n.Boot,
		NamespaceId:    1,
		Immutable:      n.Cluster.Immutable,
		OneSided:       !n.Cluster.twoSided,
		Shards:         n.Cluster.Shards,
		HashSeed:       n.Cluster.Seed,
		Protocol:       compat.Protocol.Max,
		LayoutVersion:  n.Cluster.layout,
		MaxKeyBytes:    layout.MaxKeySize,
		MaxInlineBytes: 1 << 20,
		HostId:         "host",
		Transports:     n.Cluster.Transports,
		Members:        n.MemberList(),
		MembersVersion: version,
	}
	if n.GRPCOnly {
		o.Transports = nil
	}
	if err := stream.Send(&kvdv1.SessionEvent{Event: &kvdv1.SessionEvent_Opened{Opened: o}}); err != nil {
		return err
	}
	for {
		select {
		case <-stream.Context().Done():
			return nil
		case <-n.stop:
			return nil
		case t := <-updates:
			if err := stream.Send(&kvdv1.SessionEvent{Event: &kvdv1.SessionEvent_Topology{Topology: t}}); err != nil {
				return err
			}
		}
	}
}

func (n *Node) Connect(ctx context.Context, req *kvdv1.ConnectRequest) (*kvdv1.ConnectResponse, error) {
	if n.Real != nil {
		return n.Real.connect(ctx, req)
	}
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	if err := n.Refusal[req.GetTransport()]; err != nil {
		return nil, err
	}
	if n.Refuse > 0 {
		n.Refuse--
		return nil, status.Error(codes.Unavailable, "injected handshake failure")
	}
	return &kvdv1.ConnectResponse{Answer: []byte{byte(n.ID)}}, nil
}

func (n *Node) Regions(_ context.Context, req *kvdv1.RegionsRequest) (*kvdv1.RegionsResponse, error) {
	if n.Real != nil {
		return n.Real.regions(req.GetTransport()), nil
	}
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	resp := &kvdv1.RegionsResponse{}
	for id, m := range [][]byte{n.control, n.Region} {
		all := len(req.GetRegions()) == 0
		connecting := slices.Contains(req.GetRegions(), 0) // asks for the control region
		hidden := id != 0 && n.Hidden && (all || connecting)
		if !hidden && (all || slices.Contains(req.GetRegions(), uint32(id))) {
			resp.Regions = append(resp.Regions, &kvdv1.Region{Id: uint32(id), Length: uint64(len(m))})
		}
	}
	return resp, nil
}

func (n *Node) Routes(ctx context.Context, req *kvdv1.RoutesRequest) (*kvdv1.RoutesResponse, error) {
	if n.hangs() {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	n.Cluster.Routes++
	resp := &kvdv1.RoutesResponse{Members: n.membersLocked(), MembersVersion: n.Cluster.Version}
	for s := uint32(1); s <= n.Cluster.Shards; s++ {
		if len(req.GetShards()) > 0 && !slices.Contains(req.GetShards(), s) {
			continue
		}
		resp.Routes = append(resp.Routes, n.RouteLocked(s))
	}
	return resp, nil
}

func (n *Node) hangs() bool {
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	return n.Hung
}

// leadsLocked returns a NOT_LEADER error unless this node leads the shard.
func (n *Node) leadsLocked(s uint32) error {
	if n.Cluster.Leader[s] != n.ID || n.ReadRecord(s).ServedTerm == 0 || n.Partitioned {
		return FailWith(codes.Unavailable, &kvdv1.ErrorDetail{
			Reason: kvdv1.ErrorDetail_REASON_NOT_LEADER, LeaderNode: n.Cluster.Leader[s],
		})
	}
	return nil
}

func (n *Node) Get(ctx context.Context, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	n.Cluster.Locked(func() { n.Cluster.Gets++ })
	return n.get(ctx, req)
}

func (n *Node) get(ctx context.Context, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	if n.hangs() {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	n.Cluster.Fallback = req.GetFallback()
	s := n.Cluster.shardOf(string(req.GetKey()))
	if req.GetConsistency() != kvdv1.Consistency_CONSISTENCY_LINEARIZABLE {
		return n.getStale(s, req)
	}
	if err := n.leadsLocked(s); err != nil {
		return nil, err
	}
	v, ok := n.Cluster.Data[string(req.GetKey())]
	return &kvdv1.GetResponse{Found: ok, Value: v.Value, Version: v.Version, ExpiresUnixMs: v.Expiry}, nil
}

// GetMany answers as Get would, but at most Cluster.BatchLimit keys of a shard.
func (n *Node) GetMany(ctx context.Context, req *kvdv1.GetManyRequest) (*kvdv1.GetManyResponse, error) {
	var limit int
	n.Cluster.Locked(func() {
		n.Cluster.Batches++
		limit = n.Cluster.BatchLimit
	})
	resp := &kvdv1.GetManyResponse{Shards: map[uint32]*kvdv1.GetManyResponse_Shard{}}
	for _, k := range req.GetKeys() {
		s := n.Cluster.shardOf(string(k.GetKey()))
		if resp.Shards[s] == nil {
			resp.Shards[s] = &kvdv1.GetManyResponse_Shard{}
		}
		answer := resp.Shards[s]
		if answer.Error != nil || (limit > 0 && len(answer.Values) == limit) {
			continue
		}
		get := &kvdv1.GetRequest{Key: k.GetKey(), Fallback: k.GetFallback(), Consistency: req.GetConsistency()}
		value, err := n.get(ctx, get)
		if err != nil {
			detail := &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_NOT_LEADER}
			n.Cluster.Locked(func() { detail.LeaderNode = n.Cluster.Leader[s] })
			answer.Error = &kvdv1.ItemError{Detail: detail, Message: err.Error()}
			continue
		}
		answer.Values = append(answer.Values, value)
	}
	return resp, ctx.Err()
}

// getStale serves a Stale read from the node's own memory.
func (n *Node) getStale(s uint32, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	key := string(req.GetKey())
	resp := &kvdv1.GetResponse{}
	number, slot, ok := n.Find(s, layout.HashKey(n.Cluster.Seed, req.GetKey()), key)
	if !ok {
		return resp, nil
	}
	at := n.Bucket(n.Tables[s].T, number).Slots[slot].Place()
	o, v := layout.DecodeObject(n.Region[at.Offset:], n.Cluster.Seed, at)
	if v != layout.Valid {
		n.Cluster.T.Errorf("node %d: invalid object for %q at %v", n.ID, key, at)
	}
	resp.Found = true
	resp.Value = bytes.Clone(o.Value)
	resp.Version = o.Version
	resp.ExpiresUnixMs = o.Expiry
	return resp, nil
}

// Write runs OnStream if it is set, and ServeWrites otherwise.
func (n *Node) Write(s kvdv1.KV_WriteServer) error {
	stream := &writetest.Server{KV_WriteServer: s}
	n.Cluster.Mu.Lock()
	n.Cluster.Streams++
	f := n.Cluster.OnStream
	n.Cluster.Mu.Unlock()
	if f != nil {
		return f(n, stream)
	}
	return n.ServeWrites(stream)
}

// ServeWrites accepts the stream and serves its frames concurrently.
func (n *Node) ServeWrites(stream *writetest.Server) error {
	if err := stream.SendHeader(nil); err != nil {
		return err
	}
	return n.serveFrames(stream)
}

func (n *Node) serveFrames(stream *writetest.Server) error {
	var writes sync.WaitGroup
	defer writes.Wait()
	var sending sync.Mutex
	for {
		frame, err := stream.Recv()
		if err != nil {
			return err
		}
		writes.Go(func() {
			r := n.Frame(frame)
			sending.Lock()
			defer sending.Unlock()
			_ = stream.Send(r) // the client may be gone
		})
	}
}

// Frame applies one write and returns its result.
func (n *Node) Frame(frame *kvdv1.WriteFrame) *kvdv1.WriteResult {
	r := &kvdv1.WriteResult{Id: frame.GetId()}
	var err error
	switch op := frame.GetOp().(type) {
	case *kvdv1.WriteFrame_Put:
		r.Response, err = n.put(op.Put)
	case *kvdv1.WriteFrame_Batch:
		r.Response, err = n.batch(op.Batch)
	default:
		r.Response, err = n.Delete(context.Background(), frame.GetDelete())
	}
	if err != nil {
		st := status.Convert(err)
		r.Code = uint32(st.Code())
		r.Message = st.Message()
		for _, d := range st.Details() {
			r.Detail = d.(*kvdv1.ErrorDetail)
		}
	}
	return r
}

func (n *Node) put(req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
	return n.withPutHooks(req, req.GetKey(), func() *kvdv1.WriteResponse {
		return n.Cluster.putIfLocked(string(req.GetKey()), req.GetValue(), req.GetPrecondition())
	})
}

// withPutHooks calls apply at most once for a put or for the template of a batch, between OnPut and AfterPut. key
// selects the shard.
func (n *Node) withPutHooks(
	req *kvdv1.PutRequest, key []byte, apply func() *kvdv1.WriteResponse,
) (*kvdv1.WriteResponse, error) {
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	if f := n.Cluster.OnPut; f != nil {
		if resp, err := f(n, req); resp != nil || err != nil {
			return resp, err
		}
	}
	if err := n.leadsLocked(n.Cluster.shardOf(string(key))); err != nil {
		return nil, err
	}
	resp := n.Cluster.writeOnce(req.GetWriter(), apply)
	if f := n.Cluster.AfterPut; f != nil {
		if err := f(n, req); err != nil {
			return nil, err
		}
	}
	return resp, nil
}

func (c *Cluster) putIfLocked(key string, value []byte, p *kvdv1.Precondition) *kvdv1.WriteResponse {
	have := c.Data[key].Version
	if (p.GetIfAbsent() && have != 0) || (p.GetIfVersion() != 0 && p.GetIfVersion() != have) {
		return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT, Version: have}
	}
	v, at := c.PutLocked(key, value, 0)
	return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: v.Version, Location: at}
}

func (c *Cluster) deleteIfPresentLocked(key string) *kvdv1.WriteResponse {
	if _, ok := c.Data[key]; !ok {
		return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND}
	}
	return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Version: c.deleteLocked(key)}
}

// batch applies a batch. Unlike in a real shard, each of its writes gets a version of its own.
func (n *Node) batch(req *kvdv1.BatchRequest) (*kvdv1.WriteResponse, error) {
	writes, err := layout.DecodeWrites(req.GetWrites())
	if err != nil {
		n.Cluster.T.Errorf("node %d: %v", n.ID, err)
		return nil, err
	}
	apply := func() *kvdv1.WriteResponse {
		result := &kvdv1.BatchResult{}
		for _, w := range writes {
			var one *kvdv1.WriteResponse
			if put := req.GetPut(); put != nil {
				one = n.Cluster.putIfLocked(string(w.Key), w.Value, put.GetPrecondition())
			} else {
				one = n.Cluster.deleteIfPresentLocked(string(w.Key))
			}
			result.Outcomes = append(result.Outcomes, one.GetOutcome())
			result.Versions = append(result.Versions, one.GetVersion())
		}
		return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, Batch: result}
	}
	if req.GetPut() != nil {
		return n.withPutHooks(req.GetPut(), writes[0].Key, apply)
	}
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	if err := n.leadsLocked(n.Cluster.shardOf(string(writes[0].Key))); err != nil {
		return nil, err
	}
	return n.Cluster.writeOnce(req.GetDelete().GetWriter(), apply), nil
}

// writeOnce deduplicates writes as a real shard does.
func (c *Cluster) writeOnce(w *kvdv1.WriterStamp, apply func() *kvdv1.WriteResponse) *kvdv1.WriteResponse {
	if w.GetWriterId() == 0 {
		return apply()
	}
	results := c.writers[w.GetWriterId()]
	if results == nil {
		return &kvdv1.WriteResponse{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED}
	}
	if r := results[w.GetSequence()]; r != nil {
		return r
	}
	r := apply()
	results[w.GetSequence()] = r
	for seq := range results {
		if seq < w.GetAckedBelow() {
			delete(results, seq)
		}
	}
	return r
}

func (n *Node) Delete(_ context.Context, req *kvdv1.DeleteRequest) (*kvdv1.WriteResponse, error) {
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	key := string(req.GetKey())
	s := n.Cluster.shardOf(key)
	if err := n.leadsLocked(s); err != nil {
		return nil, err
	}
	return n.Cluster.writeOnce(req.GetWriter(), func() *kvdv1.WriteResponse {
		return n.Cluster.deleteIfPresentLocked(key)
	}), nil
}

func (n *Node) OpenWriter(_ context.Context, req *kvdv1.OpenWriterRequest) (*kvdv1.OpenWriterResponse, error) {
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	if err := n.leadsLocked(req.GetShard()); err != nil {
		return nil, err
	}
	id := uint64(len(n.Cluster.writers) + 1000)
	n.Cluster.writers[id] = map[uint64]*kvdv1.WriteResponse{}
	return &kvdv1.OpenWriterResponse{WriterId: id}, nil
}

// listPageSize is small so that short listings have several pages.
const listPageSize = 3

func (n *Node) List(_ context.Context, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	n.Cluster.Mu.Lock()
	defer n.Cluster.Mu.Unlock()
	resp := &kvdv1.ListResponse{Errors: map[uint32]*kvdv1.ItemError{}}
	assert.True(n.Cluster.T, slices.IsSorted(req.GetShards()))
	n.Cluster.Lists++
	for _, shard := range req.GetShards() {
		if err := n.leadsLocked(shard); err != nil && req.GetConsistency() != kvdv1.Consistency_CONSISTENCY_STALE {
			detail := status.Convert(err).Details()[0].(*kvdv1.ErrorDetail)
			resp.Errors[shard] = &kvdv1.ItemError{Detail: detail, Message: err.Error()}
		}
	}
	var keys []string
	for key := range n.Cluster.Data {
		shard := n.Cluster.shardOf(key)
		covered := slices.Contains(req.GetShards(), shard) && resp.Errors[shard] == nil
		if covered && bytes.HasPrefix([]byte(key), req.GetPrefix()) && key > string(req.GetStartAfter()) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	for i, key := range keys {
		if i == min(int(req.GetLimit()), listPageSize) {
			resp.More = true
			break
		}
		resp.LastKey = []byte(key)
		v := n.Cluster.Data[key]
		if v.Expiry != 0 && v.Expiry <= time.Now().UnixMilli() {
			continue // a real node can also return a page that is empty because its keys expired
		}
		it := &kvdv1.ListResponse_Item{Key: []byte(key), Version: v.Version, Size: uint64(len(v.Value))}
		resp.Items = append(resp.Items, it)
	}
	return resp, nil
}

func (n *Node) Status(ctx context.Context, _ *kvdv1.StatusRequest) (*kvdv1.StatusResponse, error) {
	if n.Cluster.Held != nil {
		select {
		case <-n.Cluster.Held:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return &kvdv1.StatusResponse{
		Protocol:  compat.Protocol.Max,
		ClusterId: n.Cluster.ClusterID(),
		NodeId:    n.ID,
		BootId:    n.Boot,
		Address:   n.Addr,
		Members:   n.MemberList(),
	}, nil
}
