// Package report is the test of a set of hosts behind "kvctl report". It combines the checks of package
// doctor, the measurements of package bench, and a check that reads are correct on this hardware.
package report

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/bench"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// Report holds what each host found. Its JSON encoding is the file that users attach to an issue, so it
// must not contain credentials, keys or values.
type Report struct {
	Hosts []Host `json:"hosts"`
	// Error is why the cluster did not start or keep running.
	Error string `json:"error,omitempty"`
}

// Host holds what one host found as a client of the cluster.
type Host struct {
	Name   string         `json:"name"`
	Doctor *doctor.Report `json:"doctor,omitempty"`
	Bench  *bench.Report  `json:"bench,omitempty"`
	Reads  *Reads         `json:"reads,omitempty"`
	// Error is why the parts that are nil did not run.
	Error string `json:"error,omitempty"`
}

// Config configures [Examine].
type Config struct {
	Version string // of the running binary
	Client  core.Config
	// Duration is the length of the check of reads. Each bandwidth measurement takes a tenth of it.
	Duration time.Duration
}

// probeTimeout bounds the doctor's probes of all nodes.
const probeTimeout = time.Minute

// Examine tests this host as a client of a cluster. It writes a few MiB to the namespace, and deletes them.
func Examine(ctx context.Context, cfg Config) Host {
	var h Host
	h.Name, _ = os.Hostname() // the name is only a label
	if err := h.examine(ctx, cfg); err != nil {
		h.Error = explain(err)
	}
	return h
}

// explain returns an error's message, with a remedy if the caller lacks permission.
func explain(err error) string {
	if !errors.Is(err, kvd.ErrDenied) {
		return err.Error()
	}
	return err.Error() + "; the test needs read and write permission on a namespace without an origin: " +
		"select one with --namespace, or run kvctl report --hosts HOST,..., which needs no cluster or token"
}

func (h *Host) examine(ctx context.Context, cfg Config) error {
	devices, err := verbs.FromEnv()
	if err != nil {
		return err
	}
	required := doctor.Requirements{RequireRDMA: cfg.Client.RequireRDMA}
	h.Doctor = new(doctor.Inspect(cfg.Version, devices, required))
	probing, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	h.Doctor.AddCluster(probing, cfg.Client, doctor.DefaultReads, required)

	h.Bench, err = bench.Run(ctx, bench.Config{
		Version:  cfg.Version,
		Client:   cfg.Client,
		Duration: cfg.Duration / 10,
		Progress: func(int, int) {},
	})
	if err != nil {
		return fmt.Errorf("measure the network: %w", err)
	}

	c, err := core.Dial(ctx, cfg.Client)
	if err != nil {
		return fmt.Errorf("check reads: %w", err)
	}
	defer func() { _ = c.Close() }()
	reads, err := checkReads(ctx, c, cfg.Duration)
	if err != nil {
		return fmt.Errorf("check reads: %w", err)
	}
	reads.addStats(c.Stats())
	h.Reads = reads
	return nil
}

// Healthy reports whether every part ran on every host, and none found a problem.
func (r *Report) Healthy() bool {
	for _, h := range r.Hosts {
		if h.Error != "" || !h.Doctor.Healthy || h.Bench.Problems() > 0 || !h.Reads.correct() {
			return false
		}
	}
	return r.Error == ""
}

// Print writes each host's findings and measurements, without the facts behind them.
func (r *Report) Print(w io.Writer) {
	for _, h := range r.Hosts {
		fmt.Fprintf(w, "== %s\n", h.Name)
		if h.Doctor != nil {
			h.Doctor.PrintFindings(w)
		}
		if h.Bench != nil {
			h.Bench.Print(w)
		}
		if h.Reads != nil {
			fmt.Fprintf(w, "\n%s\n", h.Reads)
		}
		if h.Error != "" {
			fmt.Fprintf(w, "problem: %s\n", h.Error)
		}
		fmt.Fprintln(w)
	}
	if r.Error != "" {
		fmt.Fprintf(w, "problem: %s\n", r.Error)
	}
}
