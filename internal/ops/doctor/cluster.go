package doctor

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// Inspect examines the local host. The devices argument configures the verbs transport.
func Inspect(version string, devices verbs.Provider, req Requirements) Report {
	r := Report{Version: version, Time: time.Now().UTC(), Host: thisHost().collect(), RDMA: devices.Discover()}
	r.RDMA.Libraries = orEmpty(r.RDMA.Libraries)
	r.RDMA.Devices = orEmpty(r.RDMA.Devices)
	r.RDMA.Rails = orEmpty(r.RDMA.Rails)
	r.evaluate(req)
	return r
}

// DefaultReads is the default number of READs timed per transport.
const DefaultReads = 300

// AddCluster probes every transport to every node and adds the results to the report. A connection
// failure is recorded as a finding.
func (r *Report) AddCluster(ctx context.Context, cfg core.Config, reads int, req Requirements) {
	// With RequireRDMA, Dial would fail on a host without RDMA. The report covers that as a
	// finding, and the other transports should still be probed.
	cfg.RequireRDMA = false
	c := &Cluster{
		Endpoints:     cfg.Endpoints,
		Namespace:     cfg.Namespace,
		TLS:           cfg.TLS != nil,
		Token:         cfg.Token != "" || cfg.TokenFile != "",
		ReadsMeasured: reads,
		Nodes:         []Node{},
	}
	r.Cluster = c
	defer r.evaluate(req)
	cl, err := core.Dial(ctx, cfg)
	if err != nil {
		c.Error = err.Error()
		c.Denied = errors.Is(err, kvd.ErrDenied)
		c.lacksGrant = c.Denied && !errors.Is(err, kvd.ErrUnauthenticated)
		return
	}
	defer func() { _ = cl.Close() }()
	c.Nodes = orEmpty(cl.ProbeTransports(ctx, reads))
}
