package report

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"maps"
	mathrand "math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/api/kvd"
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
}

func (r *Reads) correct() bool { return r.Wrong == 0 && r.Stale == 0 }

func (r *Reads) addStats(s kvd.Stats) {
	r.Retries = s.Retries
	r.Transports = map[string]uint64{}
	for _, g := range s.Gets {
		r.Transports[g.Transport] += g.Count
	}
}

// String returns the outcome as a sentence.
func (r *Reads) String() string {
	transports := strings.Join(slices.Sorted(maps.Keys(r.Transports)), " and ")
	reads := fmt.Sprintf("%d reads during writes, over %s", r.Count, transports)
	if r.correct() {
		return reads + ": all correct"
	}
	return fmt.Sprintf("problem: %s: %d wrong and %d stale; this is a bug in kvd, so please report it",
		reads, r.Wrong, r.Stale)
}

// valueSizes spans one packet, many packets, and several chunks.
var valueSizes = []int{64, 4 << 10, 128 << 10, 3 << 20}

const (
	keysPerSize = 3
	// valueTTL removes the values of a run that was killed before it could delete them.
	valueTTL = time.Hour
)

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
func checkReads(ctx context.Context, s store, d time.Duration) (*Reads, error) {
	var registers []*register
	defer func() {
		for _, r := range registers {
			_, _ = s.Delete(context.WithoutCancel(ctx), r.key) // otherwise it expires
		}
	}()
	for _, size := range slices.Repeat(valueSizes, keysPerSize) {
		r := &register{key: []byte(".kvctl-report/" + rand.Text()), size: size}
		registers = append(registers, r)
		if err := r.write(ctx, s); err != nil {
			return nil, err
		}
	}

	end := time.Now().Add(d)
	tallies := make([]Reads, len(registers))
	group, running := errgroup.WithContext(ctx)
	for i, r := range registers {
		group.Go(func() error { return repeat(end, func() error { return r.write(running, s) }) })
		group.Go(func() error { return repeat(end, func() error { return r.read(running, s, &tallies[i]) }) })
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	total := &Reads{}
	for _, tally := range tallies {
		total.Count += tally.Count
		total.Wrong += tally.Wrong
		total.Stale += tally.Stale
	}
	return total, nil
}

// repeat calls f until it fails or the end has passed, and at least once.
func repeat(end time.Time, f func() error) error {
	for {
		if err := f(); err != nil || time.Now().After(end) {
			return err
		}
	}
}
