package main

import (
	"context"
	"errors"
	"io"
)

// plainTCPBytes is what each host sends to the next to measure the CPU time of TCP itself.
const plainTCPBytes = 2 << 30

// streamToNeighbors has each host send plainTCPBytes to the next, without producing or checking them.
func (t *trial) streamToNeighbors(ctx context.Context) error {
	send := func(w io.Writer) error {
		buf := make([]byte, mib)
		for range plainTCPBytes / mib {
			if _, err := w.Write(buf); err != nil {
				return err
			}
		}
		return nil
	}
	return t.toNeighbors(ctx, send)
}

// discard reads r to its end. Unlike io.Discard, it reads enough at once for system calls not to matter.
func discard(r io.Reader) error {
	buf := make([]byte, mib)
	for {
		if _, err := r.Read(buf); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
	}
}

const cpuUnit = "CPU s per GiB"

// cpuCosts returns the CPU time of the nodes and of the ranks for each GiB, if one run moves the given bytes.
func cpuCosts(u usage, bytes float64) []result {
	gib := float64(u.runs) * bytes / (1 << 30)
	return []result{cost("nodes", u.cacheCPU.Seconds()/gib, cpuUnit), cost("ranks", u.ranksCPU.Seconds()/gib, cpuUnit)}
}

func epochCPU(u usage, s workSizes) []result {
	plainTCP := cost("plain TCP", u.floorCPU.Seconds()/(s.hosts*plainTCPBytes/(1<<30)), cpuUnit)
	return append(cpuCosts(u, s.dataset), plainTCP)
}

func modelCPU(u usage, s workSizes) []result { return cpuCosts(u, s.ranks*s.model) }

func saveCPU(u usage, s workSizes) []result { return cpuCosts(u, s.checkpoint) }
