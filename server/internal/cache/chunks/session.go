package chunks

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// connectTimeout limits each step of opening a link. Reads wait for only the first maxOpenWait of
	// that, and not at all if the previous attempt has failed. They use gRPC meanwhile.
	connectTimeout = 10 * time.Second
	maxOpenWait    = 2 * time.Second
	// reopenDelay is how long reads use gRPC after a link has failed.
	reopenDelay = 5 * time.Second
	// sessionIdleTime is how long an unused link stays open, at least.
	sessionIdleTime = time.Minute
	// maxReadSilence is how long a connection may deliver nothing while its node sends heartbeats.
	maxReadSilence = 5 * time.Second
)

// A link is a session with another node, as a client would open it, and a connection that reads one
// namespace's memory there.
type session struct {
	awaitedUntil time.Time     // when reads stop waiting for it to open
	used         bool          // recently; guarded by links.mu
	opened       chan struct{} // closed once the fields below are set, or opening has failed

	access    kvdv1.AccessClient
	id        []byte
	transport string
	conn      rdma.Conn // nil if opening has failed
}

// works reports whether the link has opened and has not failed since.
func (s *session) works() bool {
	select {
	case <-s.opened:
		return s.conn != nil && s.conn.Err() == nil
	default:
		return false
	}
}

type sessionKey struct {
	node      uint64
	namespace uint32
}

// links opens a node's links on demand, and closes them when they fail or fall out of use.
type sessionPool struct {
	cfg     *Config
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu          sync.Mutex
	all         map[sessionKey]*session
	unreachable map[sessionKey]bool // the latest attempt to open the link has failed

	initiatorMu sync.Mutex
	initiators  map[string]rdma.Initiator // by transport
}

func newSessionPool(cfg *Config) *sessionPool {
	pool := &sessionPool{
		cfg:         cfg,
		all:         map[sessionKey]*session{},
		unreachable: map[sessionKey]bool{},
		initiators:  map[string]rdma.Initiator{},
	}
	pool.ctx, pool.cancel = context.WithCancel(context.Background())
	return pool
}

// get returns a link that works, or nil if the data must travel over gRPC.
func (pool *sessionPool) get(ctx context.Context, node uint64, ns *kvdv1.NamespaceInfo) *session {
	if len(pool.cfg.Providers) == 0 || !ns.GetOneSided() {
		return nil
	}
	key := sessionKey{node, ns.GetId()}
	pool.mu.Lock()
	s := pool.all[key]
	if s == nil {
		s = &session{opened: make(chan struct{})}
		if !pool.unreachable[key] {
			s.awaitedUntil = time.Now().Add(maxOpenWait)
		}
		pool.all[key] = s
		pool.running.Go(func() { pool.run(key, ns.GetName(), s) })
	}
	s.used = true
	pool.mu.Unlock()

	select {
	case <-s.opened:
	case <-time.After(time.Until(s.awaitedUntil)):
	case <-ctx.Done():
	}
	if !s.works() {
		return nil
	}
	return s
}

// active returns when data last arrived over a link to a node, or the zero time if that is unknown.
func (pool *sessionPool) lastActive(node uint64) (latest time.Time) {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	for key, s := range pool.all {
		if key.node != node || !s.works() {
			continue
		}
		if metered, ok := s.conn.(rdma.Metered); ok {
			if at := metered.LinkInfo().Active; at.After(latest) {
				latest = at
			}
		}
	}
	return latest
}

// run opens a link, and closes it at the end of its life.
func (pool *sessionPool) run(key sessionKey, namespace string, s *session) {
	ctx, endSession := context.WithCancel(pool.ctx)
	err := pool.open(ctx, endSession, key.node, namespace, s)
	close(s.opened)
	if err == nil {
		err = pool.awaitEnd(ctx, s)
		_ = s.conn.Close()
	}
	endSession()
	if err != nil && pool.ctx.Err() == nil {
		pool.cfg.Logger.Info("cannot read another node's memory; will use gRPC for a while",
			"node", key.node, "namespace", namespace, "reason", err)
		syncutil.Sleep(pool.ctx, reopenDelay)
	}
	pool.mu.Lock()
	defer pool.mu.Unlock()
	delete(pool.all, key)
	pool.unreachable[key] = s.conn == nil
}

// open opens a session that lasts until ctx is done, and connects with the first transport that works.
// It calls endSession if the node ends the session.
func (pool *sessionPool) open(ctx context.Context, endSession func(), node uint64, namespace string, s *session) error {
	conn, err := pool.cfg.Dialer.ConnTo(raft.NodeID(node))
	if err != nil {
		return err
	}
	s.access = kvdv1.NewAccessClient(conn)
	timeout := time.AfterFunc(connectTimeout, endSession)
	defer timeout.Stop()
	stream, err := s.access.OpenSession(ctx, &kvdv1.OpenSessionRequest{
		Namespace:     namespace,
		LayoutVersion: layout.Version,
		ClientName:    fmt.Sprint("node ", pool.cfg.NodeID),
	})
	if err != nil {
		return err
	}
	event, err := stream.Recv()
	if err != nil {
		return err
	}
	timeout.Stop()
	pool.running.Go(func() {
		_, _ = stream.Recv() // the only other event is the end
		endSession()
	})

	opened := event.GetOpened()
	s.id = opened.GetSessionId()
	errs := []error{fmt.Errorf("none of its transports %v works", opened.GetTransports())}
	for _, p := range pool.cfg.Providers {
		if !slices.Contains(opened.GetTransports(), p.Name()) {
			continue
		}
		conn, err := pool.connect(ctx, s, p, len(opened.GetMembers()))
		if err == nil {
			s.conn = conn
			s.transport = p.Name()
			return nil
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func (pool *sessionPool) connect(ctx context.Context, s *session, p rdma.Provider, nodes int) (rdma.Conn, error) {
	initiator, err := pool.initiator(p)
	if err != nil {
		return nil, err
	}
	accept := func(ctx context.Context, offer []byte) ([]byte, error) {
		resp, err := s.access.Connect(ctx, &kvdv1.ConnectRequest{SessionId: s.id, Transport: p.Name(), Offer: offer})
		return resp.GetAnswer(), err
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	return rdma.Connect(ctx, initiator, rdma.Remote{Accept: accept, Targets: nodes})
}

// initiator starts a transport on first use, since most nodes never need it.
func (pool *sessionPool) initiator(p rdma.Provider) (rdma.Initiator, error) {
	pool.initiatorMu.Lock()
	defer pool.initiatorMu.Unlock()
	if initiator := pool.initiators[p.Name()]; initiator != nil {
		return initiator, nil
	}
	initiator, err := p.NewInitiator(rdma.InitiatorConfig{Logger: pool.cfg.Logger, ConnectTimeout: connectTimeout})
	if err == nil {
		pool.initiators[p.Name()] = initiator
	}
	return initiator, err
}

// awaitEnd returns why a link has failed, or nil once it has fallen out of use.
func (pool *sessionPool) awaitEnd(ctx context.Context, s *session) error {
	for used := true; used; {
		select {
		case <-ctx.Done():
			return errors.New("the session has ended")
		case <-s.conn.Done():
			return s.conn.Err()
		case <-time.After(sessionIdleTime):
		}
		pool.mu.Lock()
		used = s.used
		s.used = false
		pool.mu.Unlock()
	}
	return nil
}

// close closes all links. No read may be running.
func (pool *sessionPool) close() (err error) {
	pool.cancel()
	pool.running.Wait()
	for _, initiator := range pool.initiators {
		err = errors.Join(err, initiator.Close())
	}
	return err
}

// read executes READs of one region. It writes nothing to their destinations after it returns.
func (s *session) read(ctx context.Context, reads ...rdma.Read) error {
	if err := s.addRegion(ctx, uint32(reads[0].Region)); err != nil {
		return err
	}
	b := &rdma.Batch{Reads: reads}
	b.Reset()
	s.conn.Post(b)
	done := b.Wait(ctx, maxReadSilence)
	// Only closing the connection cancels a READ. That would fail the reads of others, who may also
	// want this chunk, so the caller's giving up is no reason.
	if !done && ctx.Err() != nil && !errors.Is(context.Cause(ctx), errHung) {
		done = b.Wait(context.Background(), maxReadSilence)
	}
	if !done {
		_ = s.conn.Close()
		b.Wait(context.Background(), 0)
	}
	return b.Err()
}

// addRegion makes a region readable. It fails while the node is still registering it.
func (s *session) addRegion(ctx context.Context, id uint32) error {
	if s.conn.HasRegion(rdma.RegionID(id)) {
		return nil
	}
	req := &kvdv1.RegionsRequest{SessionId: s.id, Transport: s.transport, Regions: []uint32{id}}
	resp, err := s.access.Regions(ctx, req)
	if err != nil {
		return err
	}
	if len(resp.GetRegions()) != 1 {
		return fmt.Errorf("memory region %d is not registered", id)
	}
	region := resp.GetRegions()[0]
	return s.conn.AddRegion(rdma.RegionID(id), region.GetLength(), region.GetAttr())
}
