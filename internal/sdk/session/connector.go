package session

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/storage/layout"
)

// A connector opens sessions, and gives them what they need for as long as they last.
type connector struct {
	*Env
	pool       *conn.Pool
	transports *Transports
	members    memberList
	routes     routeTable
	drops      *dropWatcher

	lineage         lineage
	verdicts        verdictBudget
	topologyUpdates atomic.Uint64
}

// memberList is what a session needs of Members.
type memberList interface {
	All() []*Node
	Node(id uint64) *Node
	Sessions() []*Session
	applyFrom(from *conn.Remote, members []*kvdv1.Member, version uint64)
	catchUp(node, version uint64)
	replace(successor *kvdv1.SessionOpened)
	keepInTouch()
}

// routeTable is told when a session has news for Routes.
type routeTable interface {
	advance(sh *Shard)
	reroute(old *Session)
	forget()
}

// openSession opens a session at addr and prepares it for reads. The call is bounded by ctx and
// timeout; the session lasts until the lifetime context is done. The want parameter, if nonzero, is
// the ID that the node must have.
func (c *connector) openSession(
	ctx, lifetime context.Context, addr string, want uint64, timeout time.Duration,
) (*Session, error) {
	if err := c.drops.endedError(); err != nil {
		return nil, err
	}
	r, err := c.pool.Get(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	req := c.sessionRequest()
	req.OmitMembers = len(c.members.Sessions()) > 0
	st, err := c.startStream(ctx, lifetime, r, r.Access, req)
	if errors.Is(err, kvd.ErrWrongCluster) {
		err = c.followSuccessor(ctx, r, err)
	}
	if err != nil {
		return nil, err
	}
	err = c.adoptCluster(st.opened)
	if id := st.opened.GetNodeId(); err == nil && want != 0 && id != want {
		st.stop()
		// A different member now has this address. Apply its member list before failing: if all
		// known nodes have been replaced, this is the only way to find the new ones.
		c.members.applyFrom(r, st.opened.GetMembers(), st.opened.GetMembersVersion())
		return nil, fmt.Errorf("%w: %s now belongs to node %d, expected node %d", kvd.ErrUnavailable, addr, id, want)
	}
	if err != nil {
		st.stop()
		return nil, fmt.Errorf("open session with %s: %w", conn.NodeName(addr), err)
	}
	s := c.newSession(r, st)
	st.listen(s)
	if err := s.prepare(ctx); err != nil {
		s.close()
		st.stop()
		return nil, err
	}
	return s, nil
}

// newSession returns a session that uses the given gRPC stream and has no one-sided connection yet.
func (c *connector) newSession(r *conn.Remote, st *stream) *Session {
	boot := c.transports.bootOf(st.opened.GetNodeId(), st.opened.GetBootId())
	s := &Session{
		c:           c,
		boot:        boot,
		Incarnation: boot.incarnation,
		NodeID:      st.opened.GetNodeId(),
		BootID:      boot.id,
		id:          st.opened.GetSessionId(),
		remote:      r,
		stream:      st,
		broken:      make(chan struct{}),
		reads:       newReadLog(),
	}
	s.replicas = make([]Replica, c.Namespace().Shards+1)
	s.ChunkTable.Store(st.opened.GetChunkTable())
	return s
}

// sessionRequest has the first node resolve a URL. Later sessions name the resulting namespace, so that a
// client never uses two.
func (c *connector) sessionRequest() *kvdv1.OpenSessionRequest {
	req := &kvdv1.OpenSessionRequest{LayoutVersion: layout.Version, ClientName: c.cfg.ClientName, Topology: true}
	ns := c.Namespace()
	req.Timeline = c.cfg.Timeline
	req.Writable = c.cfg.Writable
	if ns != nil {
		req.Timeline = ns.Timeline
		req.Prefix = ns.Prefix
	}
	switch {
	case !objecturl.Is(c.cfg.Namespace):
		req.Namespace = c.cfg.Namespace
	case ns != nil:
		req.Namespace = ns.Name
	default:
		req.Url = c.cfg.Namespace
	}
	return req
}

// startStream opens the session's stream and waits for its first event.
func (c *connector) startStream(
	ctx, lifetime context.Context, r *conn.Remote, access kvdv1.AccessClient, req *kvdv1.OpenSessionRequest,
) (*stream, error) {
	streamCtx, stop := context.WithCancel(lifetime)
	// ctx may cancel the stream only until the first event arrives.
	unbind := context.AfterFunc(ctx, stop)
	var in grpc.ServerStreamingClient[kvdv1.SessionEvent]
	fail := func(err error) (*stream, error) {
		unbind()
		stop()
		if ctx.Err() != nil && lifetime.Err() == nil {
			return nil, errSessionTimeout(r.Addr, req, in != nil)
		}
		return nil, conn.FromRPC(r.Addr, err)
	}
	in, err := access.OpenSession(streamCtx, req)
	if err != nil {
		return fail(err)
	}
	first, err := in.Recv()
	if err != nil {
		return fail(err)
	}
	opened := first.GetOpened()
	if opened == nil {
		unbind()
		stop()
		return nil, fmt.Errorf("%w: node at %s did not start the session with a SessionOpened event",
			kvd.ErrIncompatible, r.Addr)
	}
	if err := conn.CheckProtocol(r.Addr, opened.GetProtocol()); err != nil {
		unbind()
		stop()
		return nil, err
	}
	if !unbind() { // ctx has already canceled the stream
		return fail(ctx.Err())
	}
	return &stream{remote: r, opened: opened, in: in, ended: make(chan error, 1), stop: stop}, nil
}

// errSessionTimeout explains why the node at addr may not have answered req in time. If the request was sent,
// then the node has accepted a gRPC connection, and it asks the bucket before it opens a new URL.
func errSessionTimeout(addr string, req *kvdv1.OpenSessionRequest, sent bool) error {
	remedy := "check that this is a kvd gRPC port"
	switch {
	case sent && req.GetUrl() != "":
		remedy = "it first checks the bucket, which may be slow or unreachable; " +
			"check the bucket, or allow a longer timeout"
	case addr == conn.LocalEndpoint:
		remedy = "allow a longer timeout, or see kvd status"
	}
	return fmt.Errorf("%w: %s did not respond in time; %s", kvd.ErrUnavailable, conn.NodeName(addr), remedy)
}

// adoptCluster records the cluster parameters reported by the first session and checks that later
// sessions report the same ones.
func (c *connector) adoptCluster(o *kvdv1.SessionOpened) error {
	switch {
	case o.GetLayoutVersion() != layout.Version:
		return fmt.Errorf(
			"%w: node uses memory layout %d but this client reads layout %d; use a client that matches the node's version",
			kvd.ErrIncompatible, o.GetLayoutVersion(), layout.Version)
	case o.GetShards() == 0 || o.GetShards() > maxShards:
		return fmt.Errorf("%w: shard count %d is not between 1 and %d", kvd.ErrIncompatible, o.GetShards(), maxShards)
	}
	if err := c.pool.Bind(o.GetClusterId()); err != nil {
		return err
	}
	c.lineage.note(o)
	k := &Namespace{
		ID:         o.GetNamespaceId(),
		Name:       o.GetNamespace(),
		Prefix:     o.GetPrefix(),
		Immutable:  o.GetImmutable(),
		Evicts:     o.GetEvict(),
		OneSided:   o.GetOneSided(),
		Seed:       o.GetHashSeed(),
		Shards:     o.GetShards(),
		Origin:     o.GetOrigin(),
		NestedURLs: o.GetNestedUrls(),
		GrantedURL: o.GetGrantedUrl(),
		WritesBack: o.GetWritable(),
		Unconfined: o.GetUnconfined(),
		Timeline:   o.GetTimeline(),
		Endpoint:   o.GetOriginEndpoint(),
		maxKey:     int(o.GetMaxKeyBytes()),
		maxName:    int(o.GetMaxNameBytes()),
		MaxValue:   int(o.GetMaxInlineBytes()),
		ChunkGrace: time.Duration(o.GetChunkGraceMs()) * time.Millisecond,
		shardState: make([]Shard, o.GetShards()+1),
	}
	if !c.cfg.DerivedURL {
		k.directory = []byte(k.Prefix)
	}
	for _, target := range c.cfg.Targets {
		k.targets = append(k.targets, k.TargetPrefix(target))
	}
	for i := range k.shardState {
		k.shardState[i].ID = uint32(i)
	}
	if c.namespace.CompareAndSwap(nil, k) {
		return nil
	}
	have := c.namespace.Load()
	if c.drops.replaces(o, have) {
		c.drops.end(errNewNamespace)
		return c.drops.endedError()
	}
	if have.Seed != k.Seed || have.Shards != k.Shards || have.ID != k.ID ||
		have.Immutable != k.Immutable || have.Unconfined != k.Unconfined {
		return fmt.Errorf("%w: namespace or shard configuration differs between nodes; close this client and dial again",
			kvd.ErrIncompatible)
	}
	return nil
}

// maxShards is the largest shard count that the client accepts from a node.
const maxShards = 1 << 16
