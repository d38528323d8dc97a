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
	// connectTimeout limits each step of opening a link. Reads wait for only the first maxLinkWait of
	// that, and not at all if the previous attempt has failed. They use gRPC meanwhile.
	connectTimeout = 10 * time.Second
	maxLinkWait    = 2 * time.Second
	// reopenDelay is how long reads use gRPC after a link has failed.
	reopenDelay = 5 * time.Second
	// linkIdleTime is how long an unused link stays open, at least.
	linkIdleTime = time.Minute
	// maxReadSilence is how long a connection may deliver nothing while its node sends heartbeats.
	maxReadSilence = 5 * time.Second
)

// A link is a session with another node, as a client would open it, and a connection that reads one
// namespace's memory there.
type link struct {
	awaitedUntil time.Time     // when reads stop waiting for it to open
	used         bool          // recently; guarded by links.mu
	opened       chan struct{} // closed once the fields below are set, or opening has failed

	access    kvdv1.AccessClient
	session   []byte
	transport string
	conn      rdma.Conn // nil if opening has failed
}

// works reports whether the link has opened and has not failed since.
func (l *link) works() bool {
	select {
	case <-l.opened:
		return l.conn != nil && l.conn.Err() == nil
	default:
		return false
	}
}

type linkKey struct {
	node      uint64
	namespace uint32
}

// links opens a node's links on demand, and closes them when they fail or fall out of use.
type links struct {
	cfg     *Config
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu          sync.Mutex
	all         map[linkKey]*link
	unreachable map[linkKey]bool // the latest attempt to open the link has failed

	initiatorMu sync.Mutex
	initiators  map[string]rdma.Initiator // by transport
}

func newLinks(cfg *Config) *links {
	ls := &links{
		cfg:         cfg,
		all:         map[linkKey]*link{},
		unreachable: map[linkKey]bool{},
		initiators:  map[string]rdma.Initiator{},
	}
	ls.ctx, ls.cancel = context.WithCancel(context.Background())
	return ls
}

// get returns a link that works, or nil if the data must travel over gRPC.
func (ls *links) get(ctx context.Context, node uint64, ns *kvdv1.NamespaceInfo) *link {
	if len(ls.cfg.Providers) == 0 || !ns.GetOneSided() {
		return nil
	}
	key := linkKey{node, ns.GetId()}
	ls.mu.Lock()
	l := ls.all[key]
	if l == nil {
		l = &link{opened: make(chan struct{})}
		if !ls.unreachable[key] {
			l.awaitedUntil = time.Now().Add(maxLinkWait)
		}
		ls.all[key] = l
		ls.running.Go(func() { ls.run(key, ns.GetName(), l) })
	}
	l.used = true
	ls.mu.Unlock()

	select {
	case <-l.opened:
	case <-time.After(time.Until(l.awaitedUntil)):
	case <-ctx.Done():
	}
	if !l.works() {
		return nil
	}
	return l
}

// active returns when data last arrived over a link to a node, or the zero time if that is unknown.
func (ls *links) active(node uint64) (latest time.Time) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	for key, l := range ls.all {
		if key.node != node || !l.works() {
			continue
		}
		if metered, ok := l.conn.(rdma.Metered); ok {
			if at := metered.LinkInfo().Active; at.After(latest) {
				latest = at
			}
		}
	}
	return latest
}

// run opens a link, and closes it at the end of its life.
func (ls *links) run(key linkKey, namespace string, l *link) {
	ctx, endSession := context.WithCancel(ls.ctx)
	err := ls.open(ctx, endSession, key.node, namespace, l)
	close(l.opened)
	if err == nil {
		err = ls.awaitEnd(ctx, l)
		_ = l.conn.Close()
	}
	endSession()
	if err != nil && ls.ctx.Err() == nil {
		ls.cfg.Logger.Info("cannot read another node's memory; will use gRPC for a while",
			"node", key.node, "namespace", namespace, "reason", err)
		syncutil.Sleep(ls.ctx, reopenDelay)
	}
	ls.mu.Lock()
	defer ls.mu.Unlock()
	delete(ls.all, key)
	ls.unreachable[key] = l.conn == nil
}

// open opens a session that lasts until ctx is done, and connects with the first transport that works.
// It calls endSession if the node ends the session.
func (ls *links) open(ctx context.Context, endSession func(), node uint64, namespace string, l *link) error {
	conn, err := ls.cfg.Dialer.ConnTo(raft.NodeID(node))
	if err != nil {
		return err
	}
	l.access = kvdv1.NewAccessClient(conn)
	timeout := time.AfterFunc(connectTimeout, endSession)
	defer timeout.Stop()
	stream, err := l.access.OpenSession(ctx, &kvdv1.OpenSessionRequest{
		Namespace:     namespace,
		LayoutVersion: layout.Version,
		ClientName:    fmt.Sprint("node ", ls.cfg.NodeID),
	})
	if err != nil {
		return err
	}
	event, err := stream.Recv()
	if err != nil {
		return err
	}
	timeout.Stop()
	ls.running.Go(func() {
		_, _ = stream.Recv() // the only other event is the end
		endSession()
	})

	opened := event.GetOpened()
	l.session = opened.GetSessionId()
	errs := []error{fmt.Errorf("none of its transports %v works", opened.GetTransports())}
	for _, p := range ls.cfg.Providers {
		if !slices.Contains(opened.GetTransports(), p.Name()) {
			continue
		}
		conn, err := ls.connect(ctx, l, p, len(opened.GetMembers()))
		if err == nil {
			l.conn = conn
			l.transport = p.Name()
			return nil
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func (ls *links) connect(ctx context.Context, l *link, p rdma.Provider, nodes int) (rdma.Conn, error) {
	initiator, err := ls.initiator(p)
	if err != nil {
		return nil, err
	}
	accept := func(ctx context.Context, offer []byte) ([]byte, error) {
		resp, err := l.access.Connect(ctx, &kvdv1.ConnectRequest{SessionId: l.session, Transport: p.Name(), Offer: offer})
		return resp.GetAnswer(), err
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	return rdma.Connect(ctx, initiator, rdma.Remote{Accept: accept, Targets: nodes})
}

// initiator starts a transport on first use, since most nodes never need it.
func (ls *links) initiator(p rdma.Provider) (rdma.Initiator, error) {
	ls.initiatorMu.Lock()
	defer ls.initiatorMu.Unlock()
	if initiator := ls.initiators[p.Name()]; initiator != nil {
		return initiator, nil
	}
	initiator, err := p.NewInitiator(rdma.InitiatorConfig{Logger: ls.cfg.Logger, ConnectTimeout: connectTimeout})
	if err == nil {
		ls.initiators[p.Name()] = initiator
	}
	return initiator, err
}

// awaitEnd returns why a link has failed, or nil once it has fallen out of use.
func (ls *links) awaitEnd(session context.Context, l *link) error {
	for used := true; used; {
		select {
		case <-session.Done():
			return errors.New("the session has ended")
		case <-l.conn.Done():
			return l.conn.Err()
		case <-time.After(linkIdleTime):
		}
		ls.mu.Lock()
		used = l.used
		l.used = false
		ls.mu.Unlock()
	}
	return nil
}

// close closes all links. No read may be running.
func (ls *links) close() (err error) {
	ls.cancel()
	ls.running.Wait()
	for _, initiator := range ls.initiators {
		err = errors.Join(err, initiator.Close())
	}
	return err
}

// read executes READs of one region. It writes nothing to their destinations after it returns.
func (l *link) read(ctx context.Context, reads ...rdma.Read) error {
	if err := l.addRegion(ctx, uint32(reads[0].Region)); err != nil {
		return err
	}
	b := &rdma.Batch{Reads: reads}
	b.Reset()
	l.conn.Post(b)
	done := b.Wait(ctx, maxReadSilence)
	// Only closing the connection cancels a READ. That would fail the reads of others, who may also
	// want this chunk, so the caller's giving up is no reason.
	if !done && ctx.Err() != nil && !errors.Is(context.Cause(ctx), errHung) {
		done = b.Wait(context.Background(), maxReadSilence)
	}
	if !done {
		_ = l.conn.Close()
		b.Wait(context.Background(), 0)
	}
	return b.Err()
}

// addRegion makes a region readable. It fails while the node is still registering it.
func (l *link) addRegion(ctx context.Context, id uint32) error {
	if l.conn.HasRegion(rdma.RegionID(id)) {
		return nil
	}
	req := &kvdv1.RegionsRequest{SessionId: l.session, Transport: l.transport, Regions: []uint32{id}}
	resp, err := l.access.Regions(ctx, req)
	if err != nil {
		return err
	}
	if len(resp.GetRegions()) != 1 {
		return fmt.Errorf("memory region %d is not registered", id)
	}
	region := resp.GetRegions()[0]
	return l.conn.AddRegion(rdma.RegionID(id), region.GetLength(), region.GetAttr())
}
