//go:build rdmaguest

package e2e

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
	"github.com/kvd-io/kvd/storage/layout"
)

// rawClient calls the Access gRPC service directly. Unlike the SDK, it can keep using remote keys
// and connections that the server has revoked.
type rawClient struct {
	t      testing.TB
	ctx    context.Context
	access kvdv1.AccessClient
	opened *kvdv1.SessionOpened
	in     rdma.Initiator
}

// rawSession configures a rawClient. The zero value uses the default namespace and the root token.
type rawSession struct {
	namespace, token string
	layout           uint32 // defaults to layout.Version
}

func (s rawSession) open(t testing.TB, addr string) (*rawClient, error) {
	t.Helper()
	conn, err := dialNode(creds, addr, cmp.Or(s.token, creds.RootToken))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	if s.layout == 0 {
		s.layout = layout.Version
	}
	c := &rawClient{t: t, ctx: ctx, access: kvdv1.NewAccessClient(conn)}
	stream, err := c.access.OpenSession(ctx, &kvdv1.OpenSessionRequest{
		Namespace: s.namespace, LayoutVersion: s.layout, ClientName: "raw",
	})
	if err != nil {
		return nil, err
	}
	first, err := stream.Recv()
	if err != nil {
		return nil, err
	}
	c.opened = first.GetOpened()
	c.in, err = verbs.Provider{Devices: []string{guestEnv(t, "KVD_GUEST_RXE")}}.NewInitiator(rdma.InitiatorConfig{
		ConnectTimeout: waitTimeout,
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.in.Close()) })
	return c, nil
}

func (s rawSession) mustOpen(t testing.TB, addr string) *rawClient {
	t.Helper()
	c, err := s.open(t, addr)
	require.NoError(t, err)
	return c
}

func (c *rawClient) withTimeout() (context.Context, context.CancelFunc) {
	return context.WithTimeout(c.ctx, waitTimeout)
}

// connect creates a queue pair to the node without adding any regions.
func (c *rawClient) connect() (rdma.Conn, error) {
	ctx, cancel := c.withTimeout()
	defer cancel()
	return rdma.Connect(ctx, c.in, rdma.Remote{Accept: func(ctx context.Context, offer []byte) ([]byte, error) {
		r, err := c.access.Connect(ctx, &kvdv1.ConnectRequest{
			SessionId: c.opened.GetSessionId(), Transport: "verbs", Offer: offer,
		})
		return r.GetAnswer(), err
	}})
}

// control fetches the current descriptor of the node's control region.
func (c *rawClient) control() *kvdv1.Region {
	c.t.Helper()
	ctx, cancel := c.withTimeout()
	defer cancel()
	r, err := c.access.Regions(ctx, &kvdv1.RegionsRequest{
		SessionId: c.opened.GetSessionId(), Transport: "verbs", Regions: []uint32{uint32(rdma.ControlRegion)},
	})
	require.NoError(c.t, err)
	require.Len(c.t, r.GetRegions(), 1)
	return r.GetRegions()[0]
}

// verifiedConn returns a new connection that has successfully read a control record.
func (c *rawClient) verifiedConn() rdma.Conn {
	c.t.Helper()
	conn, err := c.connect()
	require.NoError(c.t, err)
	r := c.control()
	require.NoError(c.t, conn.AddRegion(rdma.ControlRegion, r.GetLength(), r.GetAttr()))
	require.NoError(c.t, readRecord(conn))
	return conn
}

// readRecord reads the first control record with a single READ.
func readRecord(conn rdma.Conn) error {
	b := &rdma.Batch{Reads: []rdma.Read{{Region: rdma.ControlRegion, Dst: make([]byte, layout.RecordSize)}}}
	b.Reset()
	conn.Post(b)
	if !b.Wait(context.Background(), waitTimeout) {
		return fmt.Errorf("no completion within %v", waitTimeout)
	}
	return b.Err()
}

// fenceProbe checks that a killed node's memory becomes unreadable. It opens queue pairs to the
// node before the kill. Some of them issue READs until one fails. The others stay idle, so they do
// not notice the kill.
type fenceProbe struct {
	idle []rdma.Conn
	over chan struct{} // closed when the restarted node is serving
	wg   sync.WaitGroup
	mu   struct {
		sync.Mutex
		reads int
		last  time.Time // when the last successful READ was posted
		errs  []error
	}
}

func startFenceProbe(t testing.TB, n *devcluster.Node) *fenceProbe {
	t.Helper()
	const busy, idle = 2, 3
	d, c := &fenceProbe{over: make(chan struct{})}, rawSession{}.mustOpen(t, n.Address)
	for range idle {
		d.idle = append(d.idle, c.verifiedConn())
	}
	for range busy {
		conn := c.verifiedConn()
		d.wg.Go(func() { d.read(conn) })
	}
	await(t, "READs are succeeding", func() error {
		d.mu.Lock()
		defer d.mu.Unlock()
		if d.mu.reads < 20*busy {
			return fmt.Errorf("%d READs, failed %v", d.mu.reads, d.mu.errs)
		}
		return nil
	})
	return d
}

func (d *fenceProbe) read(conn rdma.Conn) {
	pace := time.NewTicker(time.Millisecond)
	defer pace.Stop()
	for {
		posted := time.Now()
		err := readRecord(conn)
		d.mu.Lock()
		if err != nil {
			d.mu.errs = append(d.mu.errs, err)
			d.mu.Unlock()
			return
		}
		d.mu.reads++
		d.mu.last = posted
		d.mu.Unlock()
		select {
		case <-pace.C:
		case <-d.over:
			d.mu.Lock()
			d.mu.errs = append(d.mu.errs, errors.New("READs from the killed process still succeed"))
			d.mu.Unlock()
			return
		}
	}
}

// requireFenced asserts that no READ from the killed process succeeded after the new process took
// over the data directory. Call it once the new process is serving.
func (d *fenceProbe) requireFenced(t testing.TB, n *devcluster.Node) {
	t.Helper()
	info, err := os.Stat(filepath.Join(n.DataDir, "RUNNING"))
	require.NoError(t, err)
	errs := make([]error, len(d.idle))
	for i, conn := range d.idle {
		require.NoError(t, conn.Err(), "an idle connection should not have noticed the kill")
		d.wg.Go(func() { errs[i] = readRecord(conn) })
	}
	close(d.over)
	d.wg.Wait()
	for _, err := range append(errs, d.mu.errs...) {
		require.ErrorIs(t, err, rdma.ErrConnLost)
	}
	require.True(t, d.mu.last.Before(info.ModTime()),
		"a READ posted at %v succeeded after the new process took over at %v", d.mu.last, info.ModTime())
	t.Logf("%d READs, the last one %v before the new process took over",
		d.mu.reads, info.ModTime().Sub(d.mu.last).Round(time.Millisecond))
}

// queuePairs returns the kernel's count of queue pairs for each node.
func queuePairs(t testing.TB, c *cluster) map[uint64]int {
	t.Helper()
	out := runTool(t, "/usr/sbin/rdma", "-j", "resource", "show", "qp")
	var all []struct {
		Thread int `json:"pid"` // the thread that created the queue pair
	}
	require.NoError(t, json.Unmarshal([]byte(out), &all), out)
	counts := map[uint64]int{}
	for _, n := range c.Nodes() {
		counts[n.ID] = 0
		for _, qp := range all {
			if _, err := os.Stat(fmt.Sprintf("/proc/%d/task/%d", n.PID(), qp.Thread)); err == nil && qp.Thread > 0 {
				counts[n.ID]++
			}
		}
	}
	return counts
}

// awaitQueuePairs waits until every node has the given number of queue pairs.
func awaitQueuePairs(t testing.TB, c *cluster, want int) {
	t.Helper()
	await(t, fmt.Sprintf("each node holds %d queue pairs", want), func() error {
		counts := queuePairs(t, c)
		for _, have := range counts {
			if have != want {
				return fmt.Errorf("queue pairs by node: %v", counts)
			}
		}
		return nil
	})
}

// readdress removes addr from the device's network interface and adds it back, which recreates its
// GID.
func readdress(t testing.TB, addr string) {
	t.Helper()
	netdev := guestEnv(t, "KVD_GUEST_RXE_NETDEV")
	// Without this sysctl, removing the primary address removes every address in its subnet.
	require.NoError(t, os.WriteFile("/proc/sys/net/ipv4/conf/"+netdev+"/promote_secondaries", []byte("1"), 0o644))
	runTool(t, "/usr/sbin/ip", "addr", "del", addr+"/24", "dev", netdev)
	runTool(t, "/usr/sbin/ip", "addr", "add", addr+"/24", "dev", netdev)
}

// rxeAddrs returns the addresses of the RoCE device. Nodes 1 to 3 use the first three.
func rxeAddrs(t testing.TB) []string {
	return strings.Split(guestEnv(t, "KVD_GUEST_RXE_ADDRS"), ",")
}
