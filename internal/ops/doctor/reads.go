package doctor

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	mathrand "math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Reads is the outcome of reading values while they are overwritten. A real device can complete READs in
// orders that a software device never does, so this is where kvd's assumptions meet the hardware.
type Reads struct {
	Count uint64 `json:"count"`
	// Wrong counts values that nobody had written, and Stale those that had been replaced before the read.
	Wrong uint64 `json:"wrong"`
	Stale uint64 `json:"stale"`

	// Transports counts the reads by transport, and Retries the attempts that the client rejected, by reason.
	Transports map[string]uint64 `json:"transports"`
	Retries    map[string]uint64 `json:"retries"`

	// Error is why the verification did not finish. Unwritable means that the namespace or the token
	// rules out test values.
	Error      string `json:"error,omitempty"`
	Unwritable bool   `json:"unwritable,omitempty"`
}

// String returns the outcome as a sentence.
func (r *Reads) String() string {
	transports := strings.Join(slices.Sorted(maps.Keys(r.Transports)), " and ")
	return fmt.Sprintf("%d reads during writes, over %s: %d wrong and %d stale", r.Count, transports, r.Wrong, r.Stale)
}

// verifyReads runs checkReads with a client that has made no other reads, and adds its statistics.
func verifyReads(ctx context.Context, c *core.Client, d time.Duration) *Reads {
	if c.Origin() != "" {
		return &Reads{Error: hasOrigin, Unwritable: true}
	}
	r := checkReads(ctx, c, d)
	stats := c.Stats()
	r.Retries = stats.Retries
	r.Transports = map[string]uint64{}
	for _, g := range stats.Gets {
		r.Transports[g.Transport] += g.Count
	}
	return r
}

// valueSizes spans one packet, many packets, and several chunks.
var valueSizes = []int{64, 4 << 10, 128 << 10, 3 << 20}

const keysPerSize = 3

// A store is the part of a [core.Client] that is checked.
type store interface {
	Get(ctx context.Context, key []byte, opts ...core.ReadOption) (kvd.Value, error)
	Put(ctx context.Context, key, value []byte, opts ...core.WriteOption) (uint64, error)
	Delete(ctx context.Context, key []byte, opts ...core.WriteOption) (uint64, error)
}

// A register is a key with one writer, whose values are numbered from 1.
type register struct {
	key          []byte
	size         int
	acknowledged atomic.Uint64
}

// value returns the register's nth value, which starts with n.
func (r *register) value(n uint64) []byte {
	var seed [32]byte
	binary.BigEndian.PutUint64(seed[:], n)
	copy(seed[8:], r.key[len(r.key)-16:])
	value := make([]byte, r.size)
	_, _ = mathrand.NewChaCha8(seed).Read(value) // it cannot fail
	binary.BigEndian.PutUint64(value, n)
	return value
}

func (r *register) write(ctx context.Context, s store) error {
	next := r.acknowledged.Load() + 1
	if _, err := s.Put(ctx, r.key, r.value(next), core.TTL(valueTTL)); err != nil {
		return err
	}
	r.acknowledged.Store(next)
	return nil
}

// read adds the outcome of one read to a tally.
func (r *register) read(ctx context.Context, s store, tally *Reads) error {
	oldest := r.acknowledged.Load()
	got, err := s.Get(ctx, r.key, core.WithConsistency(kvd.Linearizable))
	if err != nil {
		return err
	}
	tally.Count++
	if len(got.Data) != r.size {
		tally.Wrong++
		return nil
	}
	n := binary.BigEndian.Uint64(got.Data)
	switch {
	case !bytes.Equal(got.Data, r.value(n)):
		tally.Wrong++
	case n < oldest:
		tally.Stale++
	}
	return nil
}

// checkReads overwrites some keys for about the given time, and checks what concurrent reads return.
func checkReads(ctx context.Context, s store, d time.Duration) *Reads {
	var registers []*register
	defer func() {
		for _, r := range registers {
			_, _ = s.Delete(context.WithoutCancel(ctx), r.key) // otherwise it expires
		}
	}()
	for _, size := range slices.Repeat(valueSizes, keysPerSize) {
		r := &register{key: []byte(keyPrefix + rand.Text()), size: size}
		registers = append(registers, r)
		if err := r.write(ctx, s); err != nil {
			return &Reads{Error: err.Error(), Unwritable: errors.Is(err, kvd.ErrDenied)}
		}
	}

	end := time.Now().Add(d)
	tallies := make([]Reads, len(registers))
	group, running := errgroup.WithContext(ctx)
	for i, r := range registers {
		group.Go(func() error { return repeat(end, func() error { return r.write(running, s) }) })
		group.Go(func() error { return repeat(end, func() error { return r.read(running, s, &tallies[i]) }) })
	}
	total := &Reads{}
	if err := group.Wait(); err != nil {
		total.Error = err.Error()
	}
	for _, tally := range tallies {
		total.Count += tally.Count
		total.Wrong += tally.Wrong
		total.Stale += tally.Stale
	}
	return total
}

// repeat calls f until it fails or the end has passed, and at least once.
func repeat(end time.Time, f func() error) error {
	for {
		if err := f(); err != nil || time.Now().After(end) {
			return err
		}
	}
}
