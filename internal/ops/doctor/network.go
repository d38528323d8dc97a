package doctor

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
)

const (
	// networkTime is the time after which no further node is measured, unless the user has named it.
	networkTime = 10 * time.Second
	// counterDelay outlasts the time for which the kernel caches a device's counters.
	counterDelay = 20 * time.Millisecond
)

// measureNetwork measures the default path to each node, and then each local RDMA port separately. It takes
// one path at a time, so that the measurements do not disturb each other. It writes nothing.
func measureNetwork(ctx context.Context, cfg BenchConfig, devices verbs.Report, nodes []Node) *Network {
	meter := pathMeter{host: thisHost(), duration: cfg.Duration / 2}
	network := &Network{}
	if cfg.Client.Transport == kvd.TransportAuto || cfg.Client.Transport == transportVerbs {
		network.Ports = meter.host.ports(devices)
	}
	end := time.Now().Add(networkTime)
	for i, n := range nodes {
		if ctx.Err() != nil || (len(cfg.Nodes) == 0 && time.Now().After(end)) {
			network.SkippedNodes = len(nodes) - i
			break
		}
		cfg.Progress(fmt.Sprint("saturate the path to node ", n.ID))
		network.Results = append(network.Results, meter.measure(ctx, cfg.Client, n))
		for _, port := range network.Ports {
			result := meter.measure(ctx, cfg.clientOn(port), n)
			result.Port = port.String()
			network.Results = append(network.Results, result)
		}
	}
	return network
}

// clientOn returns the configuration of a client that may use only the given port.
func (c BenchConfig) clientOn(port Port) core.Config {
	devices := c.Devices
	devices.Devices = []string{port.Device}
	devices.Port = port.Number
	client := c.Client
	client.Providers = []rdma.Provider{devices}
	client.Transport = devices.Name()
	return client
}

// A pathMeter measures paths from this host.
type pathMeter struct {
	host     hostView
	duration time.Duration // of a measurement of bandwidth
}

// measure measures the path that a client with the given configuration takes to a node.
func (m pathMeter) measure(ctx context.Context, client core.Config, n Node) Measurement {
	result := Measurement{NodeID: n.ID, Address: n.Address}
	if err := m.fill(ctx, client, &result); err != nil {
		result.Error = err.Error()
	}
	return result
}

func (m pathMeter) fill(ctx context.Context, client core.Config, result *Measurement) error {
	c, err := core.Dial(ctx, client)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	conn, err := c.OpenConn(ctx, result.NodeID)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	result.Transport, result.Reason = conn.Transport()
	result.DataBytes = conn.DataBytes()

	times, err := conn.Latency(ctx, m.duration/5)
	if err != nil {
		return err
	}
	result.P50 = times[len(times)/2]
	result.P99 = times[len(times)*99/100]
	if result.DataBytes == 0 {
		return nil
	}

	// The warm-up faults in the memory and gives further rails time to connect.
	if _, _, err := conn.Bandwidth(ctx, m.duration/2); err != nil {
		return err
	}
	result.Rails = conn.Rails()
	result.LinkBitsPerSecond = m.host.linkSpeed(result)
	if err := conn.Unregistered(); err != nil {
		result.BufferError = err.Error()
	}
	time.Sleep(counterDelay)
	before := m.host.counters(result)
	bytes, took, err := conn.Bandwidth(ctx, m.duration)
	time.Sleep(counterDelay)
	result.Counters = m.host.counters(result).since(before)
	if err != nil {
		return err
	}
	result.ReceivedBytes = bytes
	result.BitsPerSecond = uint64(8 * float64(bytes) / took.Seconds())
	return nil
}
