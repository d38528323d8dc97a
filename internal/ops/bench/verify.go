package bench

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// A Verification describes gets of values that were being overwritten, all of which were correct.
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
	wait := func(ctx context.Context) error {
		syncutil.Sleep(ctx, 2*r.cfg.Duration)
		return ctx.Err()
	}
	for _, transport := range r.cfg.Transports {
		v, err := r.verify(ctx, registers, transport, wait)
		if err != nil {
			return fmt.Errorf("get values over %s while they are overwritten: %w", transport, err)
		}
		r.results.Verifications = append(r.results.Verifications, v)
	}
	return nil
}

// verify runs a writer and a reader for each register, until the function meanwhile returns.
func (r *runner) verify(
	ctx context.Context, registers []*register, transport string, meanwhile func(context.Context) error,
) (Verification, error) {
	s := r.readers[transport]
	before := s.Stats()
	var gets atomic.Int64
	var done atomic.Bool
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		defer done.Store(true)
		return meanwhile(ctx)
	})
	for one := range slices.Chunk(registers, 1) {
		size := one[0].size
		group.Go(func() error {
			for puts := 1; ; puts++ {
				_, err := r.writer.put(ctx, one)
				if err != nil || done.Load() || (size == chunkedBytes && puts == chunkedPuts) {
					return err
				}
			}
		})
		rd := newReader(s, 1, size)
		group.Go(func() error {
			for {
				runtime.Gosched() // a get from shared memory never blocks, and would starve the writers
				gets.Add(1)
				_, err := rd.get(ctx, one)
				if err == nil {
					err = one[0].observe(rd.sequence)
				}
				if err != nil || done.Load() {
					return err
				}
			}
		})
	}
	if err := group.Wait(); err != nil {
		return Verification{}, err
	}
	stats := s.Stats().Sub(before)
	return Verification{
		Traffic: Traffic{Requested: transport, Bytes: stats.Bytes},
		Gets:    gets.Load(),
		Retries: stats.Retries,
	}, nil
}
