package session

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// NodeProbe holds the results of [Cluster.ProbeTransports] for one node. Its JSON encoding is part of the
// report of kvctl doctor.
type NodeProbe struct {
	ID       uint64 `json:"node"`
	Address  string `json:"address"`
	SameHost bool   `json:"same_host"` // whether the node could be read through shared memory
	// Transport is the transport currently used for reads, and Reason explains the choice. If there
	// is no session with the node, both are empty and Error is set.
	Transport string `json:"transport,omitempty"`
	Reason    string `json:"reason,omitempty"`
	Error     string `json:"error,omitempty"`
	// Paths has one entry per transport in order of preference, ending with gRPC.
	Paths []ProbeResult `json:"paths"`
}

// ProbeResult is the result of testing one transport to one node.
type ProbeResult struct {
	Transport string `json:"transport"`
	// Usable reports whether the connection and all test reads succeeded.
	Usable bool `json:"usable"`
	// Reason is "none" for a usable transport. Otherwise it is "another_host", "two_sided" or one
	// of the TransportFallback reasons, and Detail is a human-readable explanation.
	Reason string `json:"reason"`
	Detail string `json:"detail,omitempty"`
	// Confidential reports whether values are encrypted or never leave the host.
	Confidential bool `json:"confidential"`

	Connect time.Duration `json:"connect_ns,omitempty"` // time taken to connect
	Reads   int           `json:"reads,omitempty"`      // number of READs or RPCs measured
	Bytes   int           `json:"read_bytes,omitempty"` // size of each READ
	P50     time.Duration `json:"p50_ns,omitempty"`
	P99     time.Duration `json:"p99_ns,omitempty"`

	// Rails lists the working rails of an RDMA connection, and RailError says why others failed.
	Rails     []rdma.Rail `json:"rails,omitempty"`
	RailError string      `json:"rail_error,omitempty"`
}

// probeTwoSided is the ProbeResult.Reason for a namespace that disables READs.
const probeTwoSided = "two_sided"

// ProbeTransports tests every transport to every known node. It times the given number of control
// record READs on each, and a tenth as many RPCs on gRPC. It opens separate one-sided connections
// and skips transports that Config.RequireTLS excludes.
func (c *Cluster) ProbeTransports(ctx context.Context, reads int) []NodeProbe {
	var list []NodeProbe
	nodes := c.Members.All()
	connect(ctx, nodes)
	for _, n := range nodes {
		list = append(list, c.connector.probeNode(ctx, n, max(reads, 1)))
	}
	return list
}

func (c *connector) probeNode(ctx context.Context, n *Node, reads int) NodeProbe {
	e := NodeProbe{ID: n.ID, Address: n.Addr(), Paths: []ProbeResult{}}
	s := n.sess.Load()
	if s == nil || s.ended.Load() {
		n.mu.Lock()
		defer n.mu.Unlock()
		silent := fmt.Errorf("%w: %s did not respond in time", kvd.ErrUnavailable, conn.NodeName(n.mu.addr))
		e.Error = cmp.Or(n.mu.err, silent).Error()
		return e
	}
	e.Address = s.remote.Addr
	e.Transport = c.transports.names[s.Via]
	e.Reason = s.note
	e.SameHost = sameHost(c.cfg.HostID, s.stream.opened.GetHostId())
	for i, t := range c.transports.list {
		e.Paths = append(e.Paths, c.probeTransport(ctx, s, i, t, reads))
	}
	e.Paths = append(e.Paths, c.probeGRPC(ctx, s, max(reads/10, 1)))
	return e
}

// probeTransport measures one transport on a temporary connection that shares the session's stream.
func (c *connector) probeTransport(ctx context.Context, current *Session, i int, t *transport, reads int) ProbeResult {
	result := ProbeResult{Transport: t.name, Confidential: !t.plain, Bytes: layout.RecordSize}
	opened := current.stream.opened
	unusable := func(reason, detail string) ProbeResult {
		result.Reason, result.Detail = reason, detail
		return result
	}
	switch {
	case !opened.GetOneSided():
		return unusable(probeTwoSided, "the namespace disables READs")
	case !slices.Contains(opened.GetTransports(), t.name):
		return unusable(pathNotServed.String(), "not served by the node")
	case t.name == shmName && c.cfg.Transport != shmName && !sameHost(c.cfg.HostID, opened.GetHostId()):
		return unusable(pathOtherHost.String(), "another host")
	case t.plain && !c.transports.mayReadPlain():
		return unusable(pathPlain.String(), plaintextReason)
	}
	began := time.Now()
	s := c.newSession(current.remote, current.stream)
	callCtx := ctx // a silent rail can take longer to fail than a connection may take to open
	ctx, cancel := context.WithTimeout(ctx, c.cfg.ConnectTimeout)
	defer cancel()
	if err := s.handshake(ctx, i); err != nil {
		return unusable(classifyPath(err).String(), err.Error())
	}
	result.Connect = time.Since(began)
	var times []time.Duration
	err := func() error {
		b := &rdma.Batch{Reads: []rdma.Read{{Region: rdma.ControlRegion, Dst: make([]byte, layout.RecordSize)}}}
		for range reads + reads/10 {
			b.Reset()
			posted := time.Now()
			s.Conn.Post(b)
			if !b.Wait(ctx, c.cfg.StallTimeout) {
				return fmt.Errorf("%w: READ did not complete", rdma.ErrTimeout)
			}
			if err := b.Err(); err != nil {
				return err
			}
			times = append(times, time.Since(posted))
		}
		return nil
	}()
	if rails, ok := s.Conn.(rdma.Multirail); ok && err == nil {
		if err := rails.AwaitRails(callCtx); err != nil {
			result.RailError = err.Error()
		}
		result.Rails = rails.Rails()
	}
	s.close()
	if err != nil {
		return unusable(classifyPath(err).String(), err.Error())
	}
	result.Usable = true
	result.Reason = pathUsable.String()
	result.setLatencies(times[reads/10:])
	return result
}

// probeGRPC measures the latency of a small RPC.
func (c *connector) probeGRPC(ctx context.Context, current *Session, calls int) ProbeResult {
	result := ProbeResult{Transport: TransportGRPC, Confidential: c.cfg.TLS != nil}
	ctx, cancel := context.WithTimeout(ctx, c.cfg.ConnectTimeout)
	defer cancel()
	s := c.newSession(current.remote, current.stream)
	var times []time.Duration
	for range calls {
		began := time.Now()
		if err := s.FetchRoutes(ctx, []uint32{1}); err != nil {
			result.Reason = classifyPath(err).String()
			result.Detail = err.Error()
			return result
		}
		times = append(times, time.Since(began))
	}
	result.Usable = true
	result.Reason = pathUsable.String()
	result.setLatencies(times)
	return result
}

func (t *ProbeResult) setLatencies(times []time.Duration) {
	slices.Sort(times)
	t.Reads = len(times)
	t.P50, t.P99 = times[len(times)/2], times[len(times)*99/100]
}
