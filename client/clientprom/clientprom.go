// Package clientprom exports a client's counters to Prometheus. One-sided reads bypass the server's
// CPU, so only the client can report which transports these reads used, and how often they were
// retried or fell back.
//
//	registry.MustRegister(clientprom.Collector(c))
//
// To register several clients, give each client a distinguishing label:
//
//	labels := prometheus.Labels{"namespace": "train"}
//	prometheus.WrapRegistererWith(labels, registry).MustRegister(clientprom.Collector(c))
//
// This package is public: it is part of the Go SDK.
package clientprom

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/internal/sdk/promstats"
)

// Collector returns a Prometheus collector for c's counters. The collector remains usable after c
// is closed.
func Collector(c *client.Client) prometheus.Collector {
	return promstats.Collector(core.Unwrap(c).Stats)
}
