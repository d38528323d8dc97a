package gossip

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const clusterA, clusterB = "0123456789abcdef0123456789abcdef", "fedcba9876543210fedcba9876543210"

// node is a Gossip that records its events.
type node struct {
	*Gossip
	t  *testing.T
	mu struct {
		sync.Mutex
		events []Event
	}
	news chan struct{}
}

func config(id uint64) Config {
	return Config{
		ClusterID:   clusterA,
		NodeID:      id,
		Incarnation: 1000 + id,
		BootSeq:     1,
		Key:         Key{31: 1},
		ListenAddr:  fmt.Sprintf("127.0.0.%d:0", id),
		Meta:        Meta{Address: fmt.Sprintf("127.0.0.%d:7400", id)},
		Timing:      Loopback(),
		Logger:      testLog(),
	}
}

func testLog() *slog.Logger {
	if os.Getenv("GOSSIP_LOG") == "" {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug}))
}

func start(t *testing.T, cfg Config) *node {
	t.Helper()
	n := &node{t: t, news: make(chan struct{}, 1)}
	cfg.OnEvent = func(e Event) {
		n.mu.Lock()
		n.mu.events = append(n.mu.events, e)
		n.mu.Unlock()
		select {
		case n.news <- struct{}{}:
		default:
		}
	}
	var err error
	n.Gossip, err = Start(cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, n.Close()) })
	return n
}

// await waits for the first event that the predicate accepts and returns it.
func (n *node) await(what string, ok func(Event) bool) Event {
	n.t.Helper()
	seen := 0
	for {
		n.mu.Lock()
		events := n.mu.events
		n.mu.Unlock()
		for ; seen < len(events); seen++ {
			if ok(events[seen]) {
				return events[seen]
			}
		}
		select {
		case <-n.news:
		case <-time.After(time.Minute):
			require.FailNow(n.t, "timed out waiting for "+what, "node %d: events %+v\nmembers %+v",
				n.cfg.NodeID, events, n.Members())
		}
	}
}

func is(id uint64, s State) func(Event) bool {
	return func(e Event) bool { return e.Member.NodeID == id && e.Member.State == s }
}

func (n *node) find(id uint64) Member {
	for _, m := range n.Members() {
		if m.NodeID == id {
			return m
		}
	}
	return Member{}
}

func (n *node) join(others ...*node) {
	n.t.Helper()
	for _, o := range others {
		joined, err := n.Join(context.Background(), o.Addr().String())
		require.NoError(n.t, err)
		require.Equal(n.t, 1, joined)
	}
}

// startThree starts three nodes and waits until they have discovered each other.
func startThree(t *testing.T) []*node {
	ns := []*node{start(t, config(1)), start(t, config(2)), start(t, config(3))}
	ns[1].join(ns[0])
	ns[2].join(ns[0])
	for _, n := range ns {
		for id := uint64(1); id <= 3; id++ {
			if id != n.cfg.NodeID {
				n.await("all nodes", is(id, Alive))
			}
		}
	}
	return ns
}

func TestThreeNodes(t *testing.T) {
	ns := startThree(t)
	for _, n := range ns {
		require.Len(t, n.Members(), 2)
		for _, m := range n.Members() {
			want := config(m.NodeID).withDefaults().Meta
			require.Equal(t, want, m.Meta)
			require.Equal(t, ns[m.NodeID-1].Addr(), m.GossipAddr)
			require.False(t, m.Since.IsZero())
		}
		s := n.Stats()
		require.Equal(t, 2, s.Alive+s.Suspect)
		require.Zero(t, s.Dead+s.Left)
	}
	testutil.Eventually(t, "a probe response", func() bool { return !ns[0].find(2).LastSeen.IsZero() })
}

// A crashed node becomes suspect, then dead, and alive again after it restarts.
func TestKilled(t *testing.T) {
	ns := startThree(t)
	addr := ns[2].Addr()
	require.NoError(t, ns[2].Close())
	for _, n := range ns[:2] {
		n.await("the node to be declared dead", is(3, Dead))
		require.Equal(t, Dead, n.find(3).State)
		require.Equal(t, 1, n.Stats().Dead)
	}
	// At least one peer must have suspected the node. kvd detects the Suspect state by parsing
	// memberlist's log, so this check also fails if memberlist rewords its messages.
	suspected := false
	for _, n := range ns[:2] {
		n.mu.Lock()
		for _, e := range n.mu.events {
			suspected = suspected || is(3, Suspect)(e)
		}
		n.mu.Unlock()
	}
	require.True(t, suspected, "the node was declared dead without first being suspect")

	cfg := config(3)
	cfg.ListenAddr, cfg.BootSeq = addr.String(), 2
	start(t, cfg).join(ns[0])
	for _, n := range ns[:2] {
		n.await("the restarted node", func(e Event) bool { return is(3, Alive)(e) && e.Member.BootSeq == 2 })
	}
}

func TestLeave(t *testing.T) {
	ns := startThree(t)
	require.NoError(t, ns[2].Leave(context.Background()))
	require.NoError(t, ns[2].Close())
	for _, n := range ns[:2] {
		n.await("the node to leave", is(3, Left))
		n.mu.Lock()
		for _, e := range n.mu.events {
			require.False(t, is(3, Dead)(e), "a node that left gracefully was reported dead: %+v", e)
		}
		n.mu.Unlock()
	}
	_, err := ns[2].Join(context.Background(), ns[0].Addr().String())
	require.ErrorIs(t, err, ErrClosed)
}

// Peers accept a restarted node's new address, whatever state they last recorded for it.
func TestAddressChange(t *testing.T) {
	testutil.Slow(t)
	for _, how := range []string{"left", "dead", "failure not yet detected"} {
		t.Run(how, func(t *testing.T) {
			ns := startThree(t)
			if how == "left" {
				require.NoError(t, ns[2].Leave(context.Background()))
			}
			require.NoError(t, ns[2].Close())
			switch how {
			case "left":
				ns[0].await(how, is(3, Left))
			case "dead":
				ns[0].await(how, is(3, Dead))
			}
			cfg := config(3)
			cfg.ListenAddr, cfg.BootSeq = "127.0.0.33:0", 2
			cfg.Meta.Address = "127.0.0.33:7400"
			moved := start(t, cfg)
			moved.join(ns[0])
			for _, n := range ns[:2] {
				e := n.await("the new address", func(e Event) bool {
					return e.Member.NodeID == 3 && e.Member.Address == "127.0.0.33:7400"
				})
				require.True(t, e.Moved())
				require.EqualValues(t, 2, e.Member.BootSeq)
				n.await("the node to be alive at the new address", func(e Event) bool {
					return is(3, Alive)(e) && e.Member.GossipAddr == moved.Addr()
				})
			}
			moved.await("peer discovery", is(1, Alive))
			moved.await("peer discovery", is(2, Alive))
			// Stale messages must not restore the old address.
			testutil.Eventually(t, "a probe response", func() bool {
				return !ns[0].find(3).LastSeen.IsZero() && ns[0].find(3).State == Alive
			})
			require.Equal(t, moved.Addr(), ns[0].find(3).GossipAddr)
		})
	}
}

// Peers accept a node's new address even before they have declared it dead at the old one. They
// consider it suspect until it responds at the new address.
func TestAddressChangeBeforeFailureDetection(t *testing.T) {
	patient := config(1)
	patient.Timing.SuspicionMult = 10_000 // no node is declared dead during the test
	one, three := start(t, patient), start(t, config(3))
	three.join(one)
	one.await("peer discovery", is(3, Alive))
	require.NoError(t, three.Close())
	cfg := config(3)
	cfg.ListenAddr, cfg.BootSeq, cfg.Meta.Address = "127.0.0.33:0", 2, "127.0.0.33:7400"
	moved := start(t, cfg)
	moved.join(one)
	e := one.await("the new address", func(e Event) bool { return e.Member.Address == "127.0.0.33:7400" })
	require.Equal(t, Suspect, e.Member.State)
	require.Equal(t, moved.Addr(), e.Member.GossipAddr)
	require.True(t, e.Moved())
}

// Messages about an earlier boot or address of a node are ignored.
func TestStaleMessages(t *testing.T) {
	tb := newTable(config(1).withDefaults())
	message := func(bootSeq uint64, addr string) *memberlist.Node {
		m := config(3).withDefaults().Meta
		m.BootSeq = bootSeq
		b, err := m.encode()
		require.NoError(t, err)
		return &memberlist.Node{Name: m.name(), Meta: b, Addr: net.ParseIP(addr).To4(), Port: 7}
	}
	before, now := message(1, "127.0.0.3"), message(2, "127.0.0.33")
	require.NoError(t, tb.NotifyAlive(before))
	tb.NotifyJoin(before)
	tb.NotifyConflict(before, now)
	there := func(s State) {
		t.Helper()
		m := tb.list()[0]
		require.EqualValues(t, 2, m.BootSeq)
		require.Equal(t, "127.0.0.33:7", m.GossipAddr.String())
		require.Equal(t, s, m.State)
	}
	there(Suspect)
	tb.NotifyPingComplete(before, 0, nil)
	there(Suspect)
	tb.NotifyLeave(before)
	there(Suspect)
	require.ErrorContains(t, tb.NotifyAlive(before), "boot 1")
	require.Zero(t, tb.mu.refusedMember, "a stale message must not count as a rejected member")
	tb.NotifyConflict(now, before)
	tb.NotifyUpdate(before)
	there(Suspect)
	require.NoError(t, tb.NotifyAlive(now))
	tb.NotifyJoin(now)
	there(Alive)
	tb.NotifyLeave(now)
	there(Dead)
}

// If two processes have the same identity and boot sequence number, peers keep the first and count a
// conflict.
func TestDuplicateIdentity(t *testing.T) {
	ns := startThree(t)
	cfg := config(3)
	cfg.ListenAddr, cfg.Meta.Address = "127.0.0.33:0", "127.0.0.33:7400"
	duplicate := start(t, cfg)
	duplicate.join(ns[0])
	testutil.Eventually(t, "an identity conflict", func() bool { return ns[0].Stats().Conflicts > 0 })
	require.Equal(t, ns[2].Addr(), ns[0].find(3).GossipAddr)
	require.Equal(t, "127.0.0.3:7400", ns[0].find(3).Address)
}

// requireIsolated checks that the cluster and the outsider learned nothing about each other.
func requireIsolated(t *testing.T, ns []*node, outsider *node) {
	t.Helper()
	require.Empty(t, outsider.Members())
	for _, n := range ns {
		require.Len(t, n.Members(), len(ns)-1)
		require.Zero(t, n.find(outsider.cfg.NodeID))
	}
}

func TestForeignCluster(t *testing.T) {
	ns := []*node{start(t, config(1)), start(t, config(2))}
	ns[1].join(ns[0])
	ns[0].await("peer discovery", is(2, Alive))
	cfg := config(9)
	cfg.ClusterID = clusterB
	outsider := start(t, cfg)
	_, err := outsider.Join(context.Background(), ns[0].Addr().String())
	require.ErrorIs(t, err, ErrForeign)
	require.ErrorContains(t, err, ns[0].Addr().String())
	require.ErrorContains(t, err, clusterB)
	testutil.Eventually(t, "the rejection to be counted", func() bool { return ns[0].Stats().RefusedLabel > 0 })
	requireIsolated(t, ns, outsider)
}

// If a seed address now belongs to another cluster, the two clusters never merge, despite repeated
// join attempts.
func TestReusedAddress(t *testing.T) {
	other := config(1)
	other.ClusterID = clusterB
	there := start(t, other)
	cfg := config(2)
	asked := make(chan struct{}, 100)
	cfg.Seeds = func(context.Context) []string {
		select {
		case asked <- struct{}{}:
		default:
		}
		return []string{there.Addr().String()}
	}
	n := start(t, cfg)
	for range 3 {
		<-asked
	}
	require.Empty(t, n.Members())
	require.Empty(t, there.Members())
}

func TestWrongKey(t *testing.T) {
	ns := []*node{start(t, config(1)), start(t, config(2))}
	ns[1].join(ns[0])
	ns[0].await("peer discovery", is(2, Alive))
	cfg := config(9)
	cfg.Key[0]++
	outsider := start(t, cfg)
	_, err := outsider.Join(context.Background(), ns[0].Addr().String())
	require.ErrorIs(t, err, ErrForeign)
	require.ErrorContains(t, err, ns[0].Addr().String())
	require.ErrorContains(t, err, "gossip key")
	testutil.Eventually(t, "the rejection to be counted", func() bool { return ns[0].Stats().RefusedKey > 0 })
	requireIsolated(t, ns, outsider)
}

// Admit rejects a node that has the right key but the wrong incarnation, on every peer.
func TestNotAdmitted(t *testing.T) {
	admit := func(m Meta) error {
		if m.NodeID == 3 && m.Incarnation != 1003 {
			return fmt.Errorf("node 3 has incarnation %d, want 1003", m.Incarnation)
		}
		return nil
	}
	one, two := config(1), config(2)
	one.Admit, two.Admit = admit, admit
	ns := []*node{start(t, one), start(t, two)}
	ns[1].join(ns[0])
	ns[0].await("peer discovery", is(2, Alive))
	wiped := config(3)
	wiped.Incarnation = 77
	outsider := start(t, wiped)
	_, err := outsider.Join(context.Background(), ns[0].Addr().String())
	require.NoError(t, err) // Join succeeds, because fetching the member list needs only the gossip key
	testutil.Eventually(t, "the rejection to be counted", func() bool { return ns[0].Stats().RefusedMember > 0 })
	ok := start(t, config(3))
	ok.join(ns[0])
	for _, n := range ns {
		e := n.await("the registered incarnation", is(3, Alive))
		require.EqualValues(t, 1003, e.Member.Incarnation)
		require.Len(t, n.Members(), 2)
	}
}

// Peers rediscover a restarted node that was given no seed addresses to join.
func TestRejoin(t *testing.T) {
	testutil.Slow(t)
	ns := []*node{start(t, config(1)), start(t, config(2))}
	ns[1].join(ns[0])
	ns[0].await("peer discovery", is(2, Alive))
	addr := ns[1].Addr()
	require.NoError(t, ns[1].Close())
	ns[0].await("the node to be declared dead", is(2, Dead))
	cfg := config(2)
	cfg.BootSeq, cfg.ListenAddr = 2, addr.String()
	again := start(t, cfg) // does not call Join
	ns[0].await("the restarted node", func(e Event) bool { return is(2, Alive)(e) && e.Member.BootSeq == 2 })
	again.await("peer discovery", is(1, Alive))
}

func TestForget(t *testing.T) {
	ns := startThree(t)
	require.NoError(t, ns[2].Leave(context.Background()))
	require.NoError(t, ns[2].Close())
	ns[0].await("the node to leave", is(3, Left))
	require.Len(t, ns[0].Members(), 2)
	ns[0].Forget(3)
	require.Len(t, ns[0].Members(), 1)
}

func TestJoinByName(t *testing.T) {
	ns := []*node{start(t, config(1)), start(t, config(2))}
	cfg := config(3)
	cfg.ListenAddr = netip.AddrPortFrom(netip.MustParseAddr("127.0.0.3"), ns[0].Addr().Port()).String()
	two := config(2)
	two.NodeID, two.Incarnation = 4, 1004
	two.ListenAddr = netip.AddrPortFrom(netip.MustParseAddr("127.0.0.4"), ns[0].Addr().Port()).String()
	ns = append(ns, start(t, two))
	names := map[string][]string{
		"kvd.ns.svc": {"127.0.0.1", "127.0.0.4", "127.0.0.3"}, // includes this node
		"self":       {"127.0.0.3"},
		"nothing":    {},
		"strange":    {"not an address"},
	}
	cfg.Lookup = func(_ context.Context, host string) ([]string, error) {
		if a, ok := names[host]; ok {
			return a, nil
		}
		return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
	}
	n := start(t, cfg)
	port := fmt.Sprint(ns[0].Addr().Port())
	for _, test := range []struct {
		hostPort, want string
		kind           error
	}{
		{hostPort: "nothing:" + port, want: `"nothing"`, kind: ErrUnreachable},
		{hostPort: "strange:" + port, want: `"strange"`, kind: ErrUnreachable},
		{hostPort: "nowhere:" + port, want: `"nowhere"`, kind: ErrUnreachable},
		{hostPort: "nothing", want: `"nothing"`, kind: ErrConfig},
		{hostPort: ":" + port, want: ":" + port, kind: ErrConfig},
		{hostPort: "nothing:0", want: `"nothing:0"`, kind: ErrConfig},
	} {
		joined, err := n.Join(context.Background(), test.hostPort)
		require.ErrorIs(t, err, test.kind)
		require.ErrorContains(t, err, test.want)
		require.Zero(t, joined)
	}
	joined, err := n.Join(context.Background(), "self:"+port)
	require.NoError(t, err, "a name that resolves only to this node must not be an error")
	require.Zero(t, joined)
	joined, err = n.Join(context.Background(), "kvd.ns.svc:"+port, "nothing:"+port)
	require.NoError(t, err)
	require.Equal(t, 2, joined)
	n.await("peer discovery", is(1, Alive))
	n.await("peer discovery", is(4, Alive))
}

func TestJoinUnreachable(t *testing.T) {
	free, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	addr := free.Addr().String()
	require.NoError(t, free.Close())
	n := start(t, config(1))
	_, err = n.Join(context.Background(), addr)
	require.ErrorIs(t, err, ErrUnreachable)
	require.Contains(t, err.Error(), "connection refused")
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_, err = n.Join(ctx, addr)
	require.ErrorIs(t, err, context.Canceled)
}

func TestAddressTaken(t *testing.T) {
	n := start(t, config(1))
	cfg := config(2)
	cfg.ListenAddr = n.Addr().String()
	_, err := Start(cfg)
	require.ErrorIs(t, err, ErrConfig)
	require.ErrorContains(t, err, n.Addr().String())
}

// Idle connections are limited to maxStreams and do not block Close.
func TestIdleStreams(t *testing.T) {
	n := start(t, config(1))
	var conns []net.Conn
	for range maxStreams + 8 {
		c, err := net.Dial("tcp", n.Addr().String())
		require.NoError(t, err)
		conns = append(conns, c)
	}
	testutil.Eventually(t, "the rejection to be counted", func() bool { return n.Stats().StreamsRefused >= 8 })
	require.NoError(t, n.Close())
	for _, c := range conns {
		_, err := c.Read(make([]byte, 1))
		require.Error(t, err)
		require.NoError(t, c.Close())
	}
}

// While the OnEvent callback blocks, changes to a member are merged into one event that has its
// latest state.
func TestSlowListener(t *testing.T) {
	cfg := config(1)
	hold, events := make(chan struct{}), make(chan Event, 1000)
	cfg.OnEvent = func(e Event) {
		events <- e
		<-hold
	}
	slow, err := Start(cfg)
	require.NoError(t, err)
	two := start(t, config(2))
	_, err = two.Join(context.Background(), slow.Addr().String())
	require.NoError(t, err)
	require.Equal(t, Alive, (<-events).Member.State)
	const updates = 50
	for i := range updates {
		m := two.cfg.Meta
		m.Address = fmt.Sprint("host:", i)
		two.publish(m, time.Nanosecond)
	}
	last := fmt.Sprint("host:", updates-1)
	testutil.Eventually(t, "the last update", func() bool { return slow.Members()[0].Address == last })
	close(hold)
	e := <-events
	require.Equal(t, last, e.Member.Address, "intermediate updates must be skipped")
	require.Equal(t, config(2).Meta.Address, e.Before.Address)
	require.NoError(t, slow.Close())
}
