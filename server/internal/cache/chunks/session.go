package chunks

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// connectTimeout limits each step of opening a session.
	connectTimeout = 10 * time.Second
	// maxOpenWait is how long reads wait for a session to open before they use gRPC instead. They
	// do not wait at all if the previous attempt to open it failed.
	maxOpenWait = 2 * time.Second
	// reopenDelay is how long reads use gRPC after a session has failed.
	reopenDelay = 5 * time.Second
	// sessionIdleTime is how long an unused session stays open, at least.
	sessionIdleTime = time.Minute
	// maxReadSilence is how long a one-sided read of another node's memory may deliver nothing
	// before its connection is closed, even though the other node still answers pings.
	maxReadSilence = 5 * time.Second
)

// A session lets this node read one namespace's memory on another node with one-sided READs. It is
// the same kind of session that a client opens, together with its connection.
type session struct {
	// awaitedUntil is when reads stop waiting for the session to open.
	awaitedUntil time.Time
	// used means that the session was requested since the last check for idleness. It is guarded by
	// sessionPool.mu.
	used bool
	// opened is closed once the fields below are set, or opening has failed.
	opened chan struct{}

	access    kvdv1.AccessClient
	id        []byte
	transport string
	conn      rdma.Conn // nil if opening has failed
	buffers   *bufpool.Pool
}

// works reports whether the session has opened and has not failed since.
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

// A sessionPool opens sessions for reading other nodes' memory on demand, and closes them when they
// fail or become idle.
type sessionPool struct {
	cfg     *Config
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu  sync.Mutex
	all map[sessionKey]*session
	// unreachable is true for the sessions whose latest attempt to open has failed.
	unreachable map[sessionKey]bool

	initiatorMu sync.Mutex
	initiators  map[string]*initiator // by transport
}

// An initiator is the client side of a transport.
type initiator struct {
	rdma.Initiator
	buffers *bufpool.Pool // nil unless the transport needs registered memory
}

func newSessionPool(cfg *Config) *sessionPool {
	pool := &sessionPool{
		cfg:         cfg,
		all:         map[sessionKey]*session{},
		unreachable: map[sessionKey]bool{},
		initiators:  map[string]*initiator{},
	}
	pool.ctx, pool.cancel = context.WithCancel(context.Background())
	return pool
}

// get returns a working session for a node and namespace, and starts opening one if necessary. It
// returns nil if the data must travel over gRPC for now.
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

// lastActive returns when data last arrived in any session with a node, or the zero time if that is
// unknown.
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

// run opens a session, waits until it fails or becomes idle, and removes it from the pool. A failed
// session stays in the pool for reopenDelay, which keeps reads from opening another.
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
	delete(pool.unreachable, key)
	if s.conn == nil {
		pool.unreachable[key] = true
	}
}

// open opens a session that lasts until ctx is done, and connects with the first transport that
// works. It calls endSession if the node ends the session.
func (pool *sessionPool) open(ctx context.Context, endSession func(), node uint64, namespace string, s *session) error {
	conn := pool.cfg.Dialer.ConnTo(node)
	s.access = kvdv1.NewAccessClient(conn)
	timeout := time.AfterFunc(connectTimeout, endSession)
	defer timeout.Stop()
	stream, err := s.access.OpenSession(ctx, &kvdv1.OpenSessionRequest{
		Namespace:     namespace,
		LayoutVersion: layout.Version,
		ClientName:    fmt.Sprint("node ", pool.cfg.NodeID),
		OmitMembers:   true,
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
		// After the first event, the other node sends another only to end the session.
		_, _ = stream.Recv()
		endSession()
	})

	opened := event.GetOpened()
	s.id = opened.GetSessionId()
	members, _ := pool.cfg.Members.Members()
	errs := []error{fmt.Errorf("none of its transports %v works", opened.GetTransports())}
	for _, p := range pool.cfg.Providers {
		if !slices.Contains(opened.GetTransports(), p.Name()) {
			continue
		}
		err := pool.connect(ctx, s, p, len(members))
		if err == nil {
			return nil
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// connect gives s a connection over the transport p.
func (pool *sessionPool) connect(ctx context.Context, s *session, p rdma.Provider, nodes int) error {
	in, err := pool.initiator(p)
	if err != nil {
		return err
	}
	accept := func(ctx context.Context, offer []byte) ([]byte, error) {
		resp, err := s.access.Connect(ctx, &kvdv1.ConnectRequest{SessionId: s.id, Transport: p.Name(), Offer: offer})
		return resp.GetAnswer(), err
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	conn, err := rdma.Connect(ctx, in.Initiator, rdma.Remote{Accept: accept, Targets: nodes})
	if err != nil {
		return err
	}
	s.conn = conn
	s.transport = p.Name()
	s.buffers = in.buffers
	return nil
}

// initiator returns the client side of the transport p. It creates it on first use, because most
// nodes never read another node's memory.
func (pool *sessionPool) initiator(p rdma.Provider) (*initiator, error) {
	pool.initiatorMu.Lock()
	defer pool.initiatorMu.Unlock()
	if in := pool.initiators[p.Name()]; in != nil {
		return in, nil
	}
	opened, err := p.NewInitiator(rdma.InitiatorConfig{Logger: pool.cfg.Logger, ConnectTimeout: connectTimeout})
	if err != nil {
		return nil, err
	}
	in := &initiator{Initiator: opened, buffers: bufpool.New(opened, int(pool.cfg.ReadBytes), pool.cfg.Logger)}
	pool.initiators[p.Name()] = in
	return in, nil
}

// awaitEnd waits until a session fails, and returns the reason, or until it is idle, and returns
// nil. ctx is the session's context.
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

// close closes all sessions. No read may be running.
func (pool *sessionPool) close() (err error) {
	pool.cancel()
	pool.running.Wait()
	for _, in := range pool.initiators {
		err = errors.Join(err, in.Close())
		in.buffers.Close()
	}
	return err
}

// read executes one-sided READs of one region of the other node's memory. It writes nothing to
// their destinations after it returns.
func (s *session) read(ctx context.Context, reads ...rdma.Read) error {
	if err := s.addRegion(ctx, uint32(reads[0].Region)); err != nil {
		return err
	}
	b := &rdma.Batch{Reads: reads}
	b.Reset()
	s.conn.Post(b)
	done := b.Wait(ctx, maxReadSilence)
	// The only way to cancel an RDMA READ is to close the connection, which would also fail the
	// reads of other callers. If ctx ended for any reason other than a hung remote node, the READ
	// will probably complete, so wait for it once more before closing the connection.
	if !done && ctx.Err() != nil && !errors.Is(context.Cause(ctx), errHung) {
		done = b.Wait(context.Background(), maxReadSilence)
	}
	if !done {
		_ = s.conn.Close()
		b.Wait(context.Background(), 0)
	}
	return b.Err()
}

// addRegion makes a region of the other node's memory readable over the session's connection. It
// fails if that node takes long to register the region.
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
