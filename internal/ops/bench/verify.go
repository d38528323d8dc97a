package bench

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// A Verification describes gets of values that were being overwritten, all of which were correct. A real
// device can complete READs in orders that a software device never does, so this is where kvd's
// assumptions meet the hardware.
type Verification struct {
	Traffic
	Gets int64 `json:"gets"`
	// Retries counts the attempts that the client has rejected, by reason.
	Retries map[string]uint64 `json:"retries"`
}

// A verification overwrites its value of several chunks at most chunkedPuts times.
const (
	chunkedBytes = 2 << 20
	chunkedPuts  = 4
)

// verifyAll verifies each transport with values of one packet, of many packets, and of several chunks.
func (r *runner) verifyAll(ctx context.Context) error {
	r.cfg.Progress("get values while they are overwritten")
	const keysPerSize = 3
	registers := slices.Concat(
		newRegisters(r.prefix, keysPerSize, 64),
		newRegisters(r.prefix, keysPerSize, 4<<10),
		newRegisters(r.prefix, keysPerSize, 128<<10),
		newRegisters(r.prefix, 1, chunkedBytes))
	if err := r.create(ctx, registers); err != nil {
		return err
	}
	for _, transport := range r.cfg.Transports {
		if err := r.verify(ctx, registers, transport); err != nil {
			return fmt.Errorf("get values over %s while they are overwritten: %w", transport, err)
		}
	}
	return nil
}

// verify runs a writer and a reader for each register.
func (r *runner) verify(ctx context.Context, registers []*register, transport string) error {
	s := r.readers[transport]
	before := s.Stats()
	end := time.Now().Add(2 * r.cfg.Duration)
	var gets atomic.Int64
	group, ctx := errgroup.WithContext(ctx)
	for one := range slices.Chunk(registers, 1) {
		size := one[0].size
		maxPuts := 0
		if size == chunkedBytes {
			maxPuts = chunkedPuts
		}
		group.Go(func() error {
			return repeat(ctx, end, maxPuts, func(int) error {
				_, err := r.writer.put(ctx, one)
				return err
			})
		})
		rd := newReader(s, 1, size)
		group.Go(func() error {
			return repeat(ctx, end, 0, func(int) error {
				runtime.Gosched() // a get from shared memory never blocks, and would starve the writers
				gets.Add(1)
				_, err := rd.get(ctx, one)
				return err
			})
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	stats := s.Stats().Sub(before)
	r.results.Verifications = append(r.results.Verifications, Verification{
		Traffic: Traffic{Requested: transport, Bytes: stats.Bytes},
		Gets:    gets.Load(),
		Retries: stats.Retries,
	})
	return nil
}
