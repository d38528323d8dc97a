package clientsession

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// fakeCluster is a cluster with two shards, seen from a node that has no replicas.
type fakeCluster struct {
	Namespaces
	Timelines
}

func (fakeCluster) NodeID() uint64                         { return 2 }
func (fakeCluster) Members() ([]*kvdv1.Member, uint64)     { return nil, 0 }
func (fakeCluster) ReplicaStates() map[uint32]ReplicaState { return nil }
func (fakeCluster) LocalRoute(_, _ uint32) *kvdv1.Route    { return nil }

func (fakeCluster) Spec() *kvdv1.ClusterSpec {
	return &kvdv1.ClusterSpec{Shards: 2, Replication: 1, Nodes: []*kvdv1.NodeRecord{{NodeId: 1}}}
}

func (fakeCluster) NamespaceByName(_ context.Context, name string) (*kvdv1.NamespaceInfo, error) {
	return &kvdv1.NamespaceInfo{Id: 1, Name: name, OneSided: true}, nil
}

func newTestManager(t *testing.T) *Manager {
	var c fakeCluster
	e, _, _ := newFakeExporter(t)
	topology := NewTopology(c, c, meta.NewShardMap(c.Spec(), func() {}), syncutil.NewSignal())
	return NewManager(Config{
		Members:    c,
		Namespaces: c,
		Timelines:  c,
		Exporter:   e,
		Topology:   topology,
		Life:       lifecycle.New(e.cfg.Logger),
		Logger:     e.cfg.Logger,
		Traffic:    traffic.NewCounters(),
	})
}

func (fakeCluster) CancelKnownCollection(context.Context, uint32) error { return nil }

func (fakeCluster) CheckTimeline(*kvdv1.Timeline) error { return nil }

// touch records a change to a shard's route.
func (t *Topology) touch(shard uint32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.mu.seq++
	t.mu.routes[shard] = routeState{seq: t.mu.seq}
	close(t.mu.changed)
	t.mu.changed = make(chan struct{})
}

// fakeStream is a session stream whose Send blocks until the test receives the event.
type fakeStream struct {
	grpc.ServerStream
	ctx    context.Context
	cancel func()
	events chan *kvdv1.SessionEvent // closed when OpenSession returns
	id     []byte
	err    error // the result of OpenSession
}

func (s *fakeStream) Context() context.Context { return s.ctx }

func (s *fakeStream) Send(e *kvdv1.SessionEvent) error {
	s.events <- e
	return nil
}

// openStream calls OpenSession on a fake stream. It returns once the session is open or has been
// rejected.
func openStream(t *testing.T, m *Manager, req *kvdv1.OpenSessionRequest) *fakeStream {
	s := &fakeStream{events: make(chan *kvdv1.SessionEvent)}
	s.ctx, s.cancel = context.WithCancel(auth.NewContext(t.Context(), unrestricted))
	req.LayoutVersion = layout.Version
	go func() {
		defer close(s.events)
		s.err = m.OpenSession(req, s)
	}()
	s.id = (<-s.events).GetOpened().GetSessionId()
	return s
}

func TestRequestLimits(t *testing.T) {
	m := newTestManager(t)
	s := openStream(t, m, &kvdv1.OpenSessionRequest{ClientName: strings.Repeat("x", maxClientNameBytes+1)})
	requireReason(t, s.err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	s = openStream(t, m, &kvdv1.OpenSessionRequest{})
	_, err := m.Routes(s.ctx, &kvdv1.RoutesRequest{SessionId: s.id, Shards: make([]uint32, maxRoutesPerRequest+1)})
	requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	_, err = m.Regions(s.ctx, &kvdv1.RegionsRequest{
		SessionId: s.id, Transport: "fake", Regions: make([]uint32, maxRegionsPerRequest+1),
	})
	requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	_, err = m.RotateKeys(s.ctx, &kvdv1.RotateKeysRequest{Namespace: strings.Repeat("x", meta.MaxURLBytes+1)})
	requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
}

func TestEventsRequireSubscription(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		m := newTestManager(t)
		s := openStream(t, m, &kvdv1.OpenSessionRequest{})
		m.cfg.Topology.touch(1)
		synctest.Wait()
		m.cfg.Life.StopStreams()
		require.NotEmpty(t, (<-s.events).GetClosing().GetReason())
	})
}

func TestSlowClient(t *testing.T) {
	for name, check := range map[string]func(*testing.T, *Manager, *fakeStream){
		"changes are coalesced": func(t *testing.T, m *Manager, s *fakeStream) {
			for range 1000 {
				m.cfg.Topology.touch(1)
				m.cfg.Topology.touch(2)
			}
			require.Len(t, (<-s.events).GetTopology().GetRoutes(), 1)
			require.Len(t, (<-s.events).GetTopology().GetRoutes(), 2)
			s.cancel()
		},
		"eviction closes the session": func(t *testing.T, m *Manager, s *fakeStream) {
			m.EvictAll("test")
			synctest.Wait()
			require.Zero(t, m.Count())
			<-s.events
			require.Equal(t, "test", (<-s.events).GetClosing().GetReason())
		},
		"cancellation closes the session": func(t *testing.T, m *Manager, s *fakeStream) {
			s.cancel()
			synctest.Wait()
			require.Zero(t, m.Count())
			<-s.events
		},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				m := newTestManager(t)
				s := openStream(t, m, &kvdv1.OpenSessionRequest{Topology: true})
				session, err := m.sessions.get(s.id, unrestricted)
				require.NoError(t, err)
				m.cfg.Topology.touch(1)
				synctest.Wait() // the handler is now blocked in Send
				check(t, m, s)
				require.Nil(t, <-s.events, "unexpected event")
				require.True(t, session.isClosed())
			})
		})
	}
}
