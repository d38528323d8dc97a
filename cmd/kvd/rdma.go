package main

import (
	"fmt"
	"log/slog"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/buildinfo"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
	"github.com/kvd-io/kvd/server"
)

// RDMA is never encrypted. Whoever turns on TLS expects that values do not cross the network in the clear, so a
// node with TLS uses RDMA only if a setting asks for it.

// withheldRDMA takes the place of the verbs transport, and refuses to start it in either direction. It still
// finds the host's device, so that the cluster's health can say why the device is unused.
type withheldRDMA struct{ verbs.Provider }

func (w withheldRDMA) NewTarget(rdma.TargetConfig) (rdma.Target, error) { return nil, w.refusal() }

func (w withheldRDMA) NewInitiator(rdma.InitiatorConfig) (rdma.Initiator, error) {
	return nil, w.refusal()
}

// refusal says why the transport does not start. It names the flag only if there is a device for it to turn on.
func (w withheldRDMA) refusal() error {
	if !w.HasDevice() {
		return fmt.Errorf("%w: this host has no RDMA device that the node may use", rdma.ErrUnsupported)
	}
	return fmt.Errorf("%w: the node has TLS, and RDMA is not encrypted; "+
		"to use RDMA anyway, start the node with --transports shm,verbs,tcp", rdma.ErrUnsupported)
}

// readTransports records what the settings say about the choice of transports.
func (s *startSettings) readTransports(fs *pflag.FlagSet) {
	s.TransportsByDefault = true
	asksForRDMA := s.RequireRDMA
	fs.Visit(func(f *pflag.Flag) {
		if f.Name == "transports" || strings.HasPrefix(f.Name, cliflags.RDMAPrefix) {
			s.TransportsByDefault = false
			// A site may exclude a device in the environment of all programs, which asks for nothing.
			asksForRDMA = asksForRDMA || f.Name != cliflags.RDMAPrefix+"deny-devices"
		}
	})
	s.withholdsRDMA = s.TLS.CertFile != "" && !asksForRDMA
}

// logRDMA logs the state of the host's RDMA devices, or why the node leaves them alone.
func (s *startSettings) logRDMA(cfg server.Config, log *slog.Logger) {
	switch {
	case s.withholdsRDMA && s.verbs.HasDevice():
		log.Warn("not using the host's RDMA device, because the node has TLS and RDMA is not encrypted; " +
			"to use it anyway, add --transports shm,verbs,tcp; to do without it, add --transports shm,tcp")
	case slices.Contains(s.transports, "verbs"):
		report := doctor.Inspect(buildinfo.Build(), s.verbs, doctor.Requirements{
			RequireRDMA:  cfg.RequireRDMA,
			ArenaBytes:   cfg.Memory.Arena,
			TrafficClass: &s.verbs.TrafficClass,
		})
		report.Log(log)
	}
}
